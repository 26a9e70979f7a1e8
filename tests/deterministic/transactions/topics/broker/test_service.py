"""The state that the leader keeps for its clients, tested with connections that only record messages."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import cast

import pytest
from msgpack import packb

from quorate.cluster.node.services import HostingNode, NoSettings
from quorate.cluster.replica.replica import Replica
from quorate.cluster.wire.rpc import ServerConnection
from quorate.transactions.model.topics.operations import Operation
from quorate.transactions.node.broker.delivery import FIRST_CHECK_AFTER_MS, HEARTBEAT_TIMEOUT_MS
from quorate.transactions.node.broker.service import GROUP as TOPICS, TopicsService
from tests.support.transactions.topics.topic_log import GROUP, TOPIC, Log, gid, row


class Connection:
    takes_more = True

    def __init__(self) -> None:
        self.at_end: list[Callable[[], None]] = []
        self.is_notified = asyncio.Event()

    def reply(self, id: int, result: object) -> None: ...

    def notify(self, method: str, params: object) -> None:
        self.is_notified.set()


@asynccontextmanager
async def leading(log: Log, coordinator: object = None) -> AsyncIterator[TopicsService]:
    node = SimpleNamespace(
        name="n1", clock=SimpleNamespace(now_ms=lambda: log.now_ms), unix_ms=lambda: log.now_ms, replica=lambda group: coordinator
    )
    service = TopicsService(cast(HostingNode, node), NoSettings())
    lead = asyncio.create_task(service.lead(cast(Replica, SimpleNamespace(group=TOPICS, machine=log.machine))))
    await asyncio.sleep(0)
    try:
        yield service
    finally:
        lead.cancel()
        await asyncio.wait([lead])


def consume(service: TopicsService, connection: Connection, number: int) -> None:
    handler = service.methods()["topics_consume"].handler
    handler(cast(ServerConnection, connection), 1, number, "w1", number, TOPIC, GROUP, 100, 0, packb([]))


async def test_finished_consumer_loops_leave_no_state_on_their_connection() -> None:
    log, connection = Log(), Connection()
    log.write(Operation.JOIN, TOPIC, GROUP)
    async with leading(log) as service:
        for number in range(10):
            consume(service, connection, number)
            service.methods()["topics_leave"].handler(cast(ServerConnection, connection), 2, number)

        assert 1 == len(connection.at_end)
        connection.at_end[0]()


async def test_messages_are_delivered_while_the_coordinator_does_not_answer() -> None:
    log, connection, is_asked = Log(), Connection(), asyncio.Event()

    async def query(query: bytes, *, timeout: float) -> bytes:
        is_asked.set()
        await asyncio.Event().wait()
        return b""

    log.write(Operation.JOIN, TOPIC, GROUP)
    log.write(Operation.HOLD, gid(1), "w2", "", 0, [row("m1")])
    log.now_ms += FIRST_CHECK_AFTER_MS
    async with leading(log, SimpleNamespace(query=query)) as service, asyncio.timeout(10):
        await is_asked.wait()
        consume(service, connection, 1)
        log.write(Operation.SEND, [row("m2")])
        await connection.is_notified.wait()


@pytest.mark.parametrize("number", [1, 2], ids=["the same loop", "another loop"])
async def test_a_process_that_reconnects_gets_the_messages_of_its_lost_subscription(number: int) -> None:
    log, lost, connection = Log(), Connection(), Connection()
    log.write(Operation.JOIN, TOPIC, GROUP)
    log.write(Operation.SEND, [row("m1")])
    async with leading(log) as service, asyncio.timeout(10):
        consume(service, lost, 1)
        await lost.is_notified.wait()
        lost.at_end[0]()
        log.now_ms += HEARTBEAT_TIMEOUT_MS
        consume(service, connection, number)
        await connection.is_notified.wait()


@pytest.mark.parametrize("is_presumed_dead", [False, True])
async def test_a_leader_notifies_the_subscribers_that_it_drops(is_presumed_dead: bool) -> None:
    log, consumer, checker = Log(), Connection(), Connection()
    log.write(Operation.JOIN, TOPIC, GROUP)
    async with leading(log) as service, asyncio.timeout(10):
        consume(service, consumer, 1)
        service.methods()["topics_answer"].handler(cast(ServerConnection, checker), 1, 2, "w1", ["shop"])
        if is_presumed_dead:
            log.now_ms += HEARTBEAT_TIMEOUT_MS
            await consumer.is_notified.wait()

    assert (True, True) == (consumer.is_notified.is_set(), checker.is_notified.is_set())
