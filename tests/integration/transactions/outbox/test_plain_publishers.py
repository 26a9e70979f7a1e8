"""A publisher that is not an `async def` is called once for each attempt, in a worker thread."""

import threading
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import pytest

from quorate.errors import BadRequest
from quorate.transactions import OutboxMessage, Publisher
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.receivers import FAST
from tests.support.transactions.outbox.backlog import send, until_empty
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.parametrize("shop", ["sqlite-aiosqlite"], indirect=True)


class Plain(Publisher):
    """Records each call, and whether it ran in a worker thread."""

    def __init__(self) -> None:
        self.calls: list[tuple[object, bool]] = []

    def record(self, what: object) -> None:
        self.calls.append((what, threading.current_thread() is not threading.main_thread()))

    def publish(self, topic: str, message: OutboxMessage) -> None:
        self.record(message.body)

    def close(self) -> None:
        self.record("closed")

    async def publish_later(self, message: OutboxMessage) -> None:
        self.record(message.body)


class CallableObject:
    def __init__(self, plain: Plain) -> None:
        self._plain = plain

    def __call__(self, topic: str, message: OutboxMessage) -> None:
        self._plain.publish(topic, message)


KINDS: dict[str, tuple[Callable[[Plain], Any], list[tuple[object, bool]]]] = {
    "function": (lambda plain: plain.publish, [(1, True), (2, True)]),
    "partial": (lambda plain: partial(Plain.publish, plain), [(1, True), (2, True)]),
    "callable object": (CallableObject, [(1, True), (2, True)]),
    "subclass": (lambda plain: plain, [(1, True), (2, True), ("closed", True)]),
    "lambda with a coroutine": (lambda plain: lambda topic, message: plain.publish_later(message), [(1, False), (2, False)]),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_each_message_is_published_once(shop: Connections, kind: str) -> None:
    plain, (publisher_of, expected) = Plain(), KINDS[kind]
    outbox = Outbox(shop, publisher_of(plain), FAST)
    await outbox.start()
    await send(outbox, shop, 1, 2, key="one")
    await until_empty(shop)
    await outbox.stop()

    assert expected == plain.calls


@pytest.mark.full
async def test_a_call_that_outlasts_its_attempt_is_awaited_and_not_repeated(shop: Connections, closing: AsyncExitStack) -> None:
    calls, may_return = [], threading.Event()

    def publish(topic: str, message: OutboxMessage) -> None:
        calls.append(message.body)
        may_return.wait(PATIENCE_S)

    async def has_timed_out() -> bool:
        return "TimeoutError" in str((await outbox.status()).error)

    outbox = Outbox(shop, publish, RelaySettings(attempts=1_000, lease_s=0.4, backoff_s_max=0.01))
    await outbox.start()
    closing.push_async_callback(outbox.stop)
    await send(outbox, shop, 1)
    await until(has_timed_out)
    may_return.set()
    await until_empty(shop)

    assert [1] == calls


async def test_an_invalid_publisher_is_refused_when_it_is_declared(shop: Connections) -> None:
    with pytest.raises(BadRequest, match="the publisher of an outbox must be a function, got 'amqp://"):
        Outbox(shop, "amqp://broker/", FAST)
