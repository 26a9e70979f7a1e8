"""The spans of ORM actions and of the outbox."""

from unittest import mock

from django.http import JsonResponse
from django.test import RequestFactory, TransactionTestCase
from opentelemetry import baggage
from shop.actions import hooks, reserve

from quorate.django import TransactionMiddleware, coordinator, outbox
from quorate.transactions.model.header import HEADER
from tests.support.tracing import recording


class Tracing(TransactionTestCase):
    def test_the_phases_of_an_action_and_their_messages_belong_to_the_trace(self):
        phases = {"try": lambda: spans.mark("own"), "confirm": lambda: outbox.send("orders", 1)}
        with recording() as spans, mock.patch.dict(hooks, phases), coordinator.begin():
            reserve("a")

        assert {f"transaction > action {reserve.name} > own", f"transaction > commit {reserve.name} > create orders"} == spans.paths()
        assert f"{spans['create orders'].context.span_id:016x}" in outbox.pending()[-1].headers["traceparent"]

    def test_a_joined_request_has_the_baggage_of_its_caller(self):
        middleware = TransactionMiddleware(lambda _: JsonResponse(dict(baggage.get_all())))
        with recording():
            response = middleware(RequestFactory().get("/", headers={HEADER: "1" * 32, "baggage": "tenant=7"}))

        assert (b'{"tenant": "7"}', {}) == (response.content, baggage.get_all())
