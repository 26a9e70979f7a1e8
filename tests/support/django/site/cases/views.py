"""The middleware and the rate limit decorator."""

from contextlib import nullcontext, suppress
from contextvars import Context

from asgiref.sync import async_to_sync
from django.contrib.sessions.models import Session
from django.test import SimpleTestCase
from shop.models import entries

from cases.actions import ActionCase, fail
from quorate.django import coordinator
from quorate.sync.bridge.calls import run
from quorate.sync.transactions import RolledBack
from quorate.transactions.application.core.calls import record_vote, request_header
from quorate.transactions.application.core.current import current
from quorate.transactions.model.header import HEADER
from tests.support.waiting import wait_until


class Joining(ActionCase):
    def call(self, path: str, get=None) -> int:
        """Calls a view as another service would, in an empty context."""
        caller = current.get()

        async def header() -> str:
            await caller.join().registrar.announce()
            return request_header(caller)

        self.client.raise_request_exception = False
        response = Context().run(get or self.client.get, path, headers={HEADER: run(header)})
        record_vote(caller, response.headers.get(HEADER), "shop", response.status_code)
        return response.status_code

    def expect(self, *expected: str) -> None:
        def is_there() -> bool:
            with suppress(Exception):  # An in-memory database fails a read while a worker thread writes.
                return list(expected) == entries()

        wait_until(is_there, f"the entries are {expected}")

    def test_the_action_of_a_joined_request_commits_with_its_caller_and_the_session_is_saved(self):
        with coordinator.begin():
            assert (200, ["try remote"], 1) == (self.call("/joining"), entries(), Session.objects.count())

        self.expect("try remote", "confirm remote")

    def test_the_action_of_a_joined_request_rolls_back_with_its_caller(self):
        with self.assertRaises(ValueError), coordinator.begin():
            self.call("/joining")
            fail()

        self.expect("try remote", "cancel remote")

    def test_a_request_joins_under_asgi(self):
        with coordinator.begin():
            assert 200 == self.call("/joining", async_to_sync(self.get_with_asgi))

        self.expect("try remote", "confirm remote")

    def test_an_asynchronous_view_joins_under_asgi(self):
        with coordinator.begin():
            assert 200 == self.call("/joining_async", async_to_sync(self.get_with_asgi))

        self.expect("try remote", "confirm remote")

    async def get_with_asgi(self, path: str, **options):
        return await self.async_client.get(path, **options)

    def test_a_request_that_fails_after_a_write_votes_no(self):
        for index, query in enumerate(["missing", "status=409"], 1):
            with self.assertLogs("django.request"), self.assertRaisesMessage(RolledBack, "voted no"), coordinator.begin():
                self.call(f"/joining?{query}")

            self.expect(*["try remote", "cancel remote"] * index)

    def test_a_block_around_a_view_that_fails_does_not_commit(self):
        without_ours = self.modify_settings(MIDDLEWARE={"remove": "quorate.django.TransactionMiddleware"})
        for index, (query, settings) in enumerate([("missing", nullcontext()), ("crash", without_ours)], 1):
            with settings, self.assertLogs("django.request"), self.assertRaisesMessage(RolledBack, "has failed"), coordinator.begin():
                self.client_class(raise_request_exception=False).get(f"/joining?{query}")

            self.expect(*["try remote", "cancel remote"] * index)

    def test_a_server_error_votes_no(self):
        with self.assertLogs("django.request"), self.assertRaisesMessage(RolledBack, "voted no"), coordinator.begin():
            self.call("/joining?status=503")

        self.expect("try remote", "cancel remote")

    def test_a_write_in_a_joined_view_votes_no(self):
        with self.assertLogs("django.request"), self.assertRaisesMessage(RolledBack, "voted no"), coordinator.begin():
            self.call("/joining?write")

        self.expect("try remote", "cancel remote")

    def test_an_invalid_header_is_a_bad_request(self):
        with self.assertLogs("django.request"):
            assert 400 == self.client.get("/joining", headers={HEADER: "nonsense"}).status_code


class Limiting(SimpleTestCase):
    def test_each_client_address_has_its_own_limit(self):
        with self.assertLogs("django.request"):
            responses = [self.client.get("/limited", REMOTE_ADDR=f"127.0.0.{last}") for last in (1, 1, 1, 2)]

        assert [200, 200, 429, 200] == [response.status_code for response in responses]
        assert int(responses[2].headers["Retry-After"]) > 0
