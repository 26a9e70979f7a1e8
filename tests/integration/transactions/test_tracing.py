"""The spans of transactions and messages, and the context that they carry to other services and processes."""

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from contextvars import Context

import httpx
import pytest
import requests
from msgpack import packb
from opentelemetry import propagate
from opentelemetry.trace import SpanKind

from quorate import Client, tracing
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, DuplicateTransaction, RolledBack, detached
from quorate.transactions.model.header import HEADER
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.topics.records import BODY_BYTES_MAX
from tests.support.databases import mariadb, postgresql
from tests.support.sync.bank import Store, add, coordinator, only_with_all, store
from tests.support.tracing import Spans, recording
from tests.support.transactions.services import Stop, cluster, only_connected, rolled_back, until_ended
from tests.support.waiting import wait_until

__all__ = ["cluster", "coordinator", "mariadb", "postgresql", "store"]


@pytest.fixture
def spans(caplog: pytest.LogCaptureFixture) -> Iterator[Spans]:
    with recording() as spans:
        yield spans
    assert [] == [record for record in caplog.get_records("call") if record.name.startswith("opentelemetry")]


@pytest.mark.parametrize("store", ["sqlite-local", *only_with_all("sqlite-at", "postgresql-xa")], indirect=True)
def test_a_session_and_its_phases_are_spans_in_each_mode(coordinator: sync.Coordinator, store: Store, spans: Spans) -> None:
    bank = coordinator.database("bank", store.url, mode=store.mode)
    with coordinator:
        with coordinator.begin(label="order 7") as tx, coordinator.begin(), bank.session() as session, spans.block("own"):
            add(session, 1)
        spans.mark("after")

    phases = ["session bank > own", "commit bank", *["prepare bank"] * (store.mode != "at")]
    assert {"after", *(f"transaction > {each}" for each in phases)} == spans.paths()
    assert [tx.gid, "order 7", "committed"] == [
        spans["transaction"].attributes[f"quorate.transaction.{each}"] for each in ("id", "label", "outcome")
    ]


@pytest.mark.full
@pytest.mark.parametrize("store", ["postgresql-xa"], indirect=True)
def test_a_deferred_action_and_its_check_are_spans(coordinator: sync.Coordinator, store: Store, spans: Spans) -> None:
    action = coordinator.database("bank", store.url, mode="xa").action(add)
    action.check(lambda *_: True)
    with coordinator.begin(phases=3):
        action(1)

    assert {"transaction > check bank.add", "transaction > action bank.add > session bank"} < spans.paths()


def test_the_spans_of_a_threads_steps_and_handlers_are_children(coordinator: sync.Coordinator, spans: Spans) -> None:
    step = coordinator.action(spans.mark)
    step.cancel(lambda _: spans.mark("undo"))
    with spans.block("job"):
        with suppress(Stop), coordinator.begin():
            with spans.block("own"):
                step("do")
            raise Stop
        spans.mark("after")

    assert {"job > transaction! > own > action mark > do", "job > transaction! > rollback mark > undo", "job > after"} == spans.paths()


async def test_a_failure_on_entry_or_on_exit_ends_the_span(cluster: Client, spans: Spans) -> None:
    keys = (coordinator := Coordinator(cluster, service="shop")).keys()
    async with coordinator:
        for _ in range(2):
            with suppress(DuplicateTransaction):
                async with coordinator.begin(idempotency_key="a"):
                    pass
        with pytest.raises(RolledBack):
            async with coordinator.begin():
                await keys.get("a")
                with detached():
                    await cluster.put("a", "changed")

    name = keys._resource.name
    assert {"transaction", "transaction!", f"transaction! > prepare {name}!", f"transaction! > rollback {name}"} == spans.paths()


def test_spans_can_be_left_out_of_order(spans: Spans) -> None:
    """The branches in several key-value groups take turns in one task."""
    for span in [tracing.span(name, {}).__enter__() for name in "ab"]:
        span.__exit__(None, None, None)
    spans.mark("after")

    assert {"a > b", "after"} == spans.paths()


async def test_another_worker_compensates_in_the_same_trace(cluster: Client, spans: Spans) -> None:
    first, second = Coordinator(cluster, service="shop"), Coordinator(cluster, service="shop")
    step = first.action(spans.mark)
    step.cancel(lambda _: 1 / 0)
    second.action(spans.mark).cancel(lambda _: spans.mark("undo"))
    async with first:
        gid = await rolled_back(first, lambda: step("do"))
    async with only_connected(cluster, second):
        await until_ended(cluster, gid)

    assert {f"transaction! > {each}" for each in ("action mark > do", "rollback mark!", "rollback mark > undo")} == spans.paths()


@pytest.mark.parametrize("server", ["", "server > "])
async def test_a_called_service_continues_the_trace(cluster: Client, spans: Spans, server: str) -> None:
    async def serve(request: httpx.Request) -> httpx.Response:
        with spans.block("server", propagate.extract(request.headers)) if server else nullcontext():
            async with coordinator.join(request.headers[HEADER]) as joined:
                spans.mark("own")
                return httpx.Response(200, headers={HEADER: await joined.vote()})

    transport = httpx.MockTransport(lambda request: asyncio.create_task(serve(request), context=Context()))
    async with (
        Coordinator(cluster, service="shop") as coordinator,
        httpx.AsyncClient(transport=transport, event_hooks=coordinator.httpx) as http,
        coordinator.begin(),
    ):
        await http.get("http://warehouse.invalid/")

    assert {f"transaction > {server}join transaction > own"} == spans.paths()


def test_the_synchronous_clients_send_the_context(coordinator: sync.Coordinator, spans: Spans) -> None:
    class Recorder(requests.adapters.BaseAdapter):
        def send(self, request, **_):
            raise Stop(request.headers["traceparent"], request.headers[HEADER])

    session = coordinator.requests()
    session.mount("http://", Recorder())
    for http in session, httpx.Client(transport=httpx.MockTransport(Recorder().send), event_hooks=coordinator.httpx):
        with pytest.raises(Stop) as sent, coordinator.begin(), spans.block("own") as own:
            http.get("http://warehouse.invalid/")
        assert all(f"{own.context.span_id:016x}" in header for header in sent.value.args)


def test_a_stored_context_keeps_a_short_tracestate_and_no_baggage(spans: Spans) -> None:
    parent = f"00-{'1' * 32}-{'2' * 16}-00"
    for state, stored in ("a=b;c", "&tracestate=a%3Db%3Bc"), (f"a={'x' * 250},b={'x' * 250}", ""):
        context = propagate.extract({"traceparent": parent, "tracestate": state, "baggage": "user=ann"})
        assert f"traceparent={parent}{stored}" == tracing.carried(context)
    tracing.span("unsampled", {}, f"traceparent={parent}").end()
    tracing.span("new trace", {}, "traceparent=%zz&&=").end()

    assert {"new trace"} == spans.paths()


CONSUMED = {"send orders > process orders > first", "transaction > create orders > process orders! > second", "after"}


async def test_a_consumer_continues_the_trace_of_each_message(cluster: Client, spans: Spans) -> None:
    async with Coordinator(cluster, service="shop") as coordinator:
        await coordinator.send("orders", "first", id="1")
        async with coordinator.begin() as tx:
            await tx.send("orders", "second")
        async for message in coordinator.messages("orders", group="billing"):
            spans.mark(message.body)
            if message.body == "second":
                break
            await message.ack()
        spans.mark("after")

    sent, processed = spans["send orders"], spans["process orders"]
    assert CONSUMED < spans.paths()
    assert (SpanKind.PRODUCER, SpanKind.CONSUMER, sent.context.span_id) == (sent.kind, processed.kind, processed.links[0].context.span_id)
    names = ("system", "operation.type", "destination.name", "message.id", "consumer.group.name")
    assert ["quorate", "process", "orders", "1", "billing"] == [processed.attributes[f"messaging.{name}"] for name in names]


def test_a_consuming_thread_continues_the_trace_of_each_message(coordinator: sync.Coordinator, spans: Spans) -> None:
    coordinator.send("orders", "first")
    with coordinator.begin() as tx:
        tx.send("orders", "second")
    for message in coordinator.messages("orders", group="billing"):
        spans.mark(message.body)
        if message.body == "second":
            break
        message.ack()
    spans.mark("after")

    assert CONSUMED < spans.paths()


async def test_a_body_has_no_context_if_it_is_too_large_or_the_upgrade_is_unfinished(
    cluster: Client, spans: Spans, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Coordinator(cluster, service="shop") as coordinator:
        await coordinator.send("largest", bytes(BODY_BYTES_MAX - 16))
        monkeypatch.setattr(CoordinatorLog, "is_upgraded", False)

        assert packb("a") == coordinator._messages.opened().row("orders", "a", "", "", "a context").body


def test_the_relay_publishes_in_the_senders_trace(coordinator: sync.Coordinator, store: Store, spans: Spans) -> None:
    headers, published = {"a": "b"}, []
    bank = coordinator.database("bank", store.url, mode="local")
    outbox = bank.outbox(lambda _, message: (spans.mark("own"), published.append(message.headers)))
    with coordinator:
        with spans.block("job"), bank.engine.begin() as connection:
            outbox.send(connection, "orders", 1, headers=headers)
        wait_until(lambda: published, "the message is published")
    with spans.block("consumer", propagate.extract(published[0])):
        assert ({"a": "b"}, "b") == (headers, published[0]["a"])

    assert {"job > create orders > send orders > own", "job > create orders > consumer"} == spans.paths()
