"""The leader's part in deleting old records: it keeps the log's clock running, and tells databases which of their records are obsolete."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from msgpack import packb

from quorate.cluster.node.services import HostingNode
from quorate.errors import QuorateError
from quorate.transactions.commands import Expire
from quorate.transactions.coordinator.groups import CALL_TIMEOUT_S
from quorate.transactions.coordinator.log_clock import TICK_INTERVAL_MS
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.encoding import stamped
from quorate.transactions.records import began_ms
from quorate.transactions.resources import TOPICS
from quorate.transactions.topics.broker.machine import TopicsMachine

if TYPE_CHECKING:
    from quorate.cluster.replica.replica import Replica


async def cleanup_horizon_ms(node: HostingNode, log: "Replica", machine: CoordinatorMachine) -> int:
    """Returns a Unix time that has certainly passed, and before which no transaction began that is unfinished or has held messages."""
    if node.unix_ms() - machine.outcomes.clock.wall_ms >= TICK_INTERVAL_MS:  # Otherwise the clock of an idle log would not advance.
        await _tick(node, log)
    topics = node.replica(TOPICS)
    await topics.barrier(timeout=CALL_TIMEOUT_S)
    await log.barrier(timeout=CALL_TIMEOUT_S)
    assert isinstance(topics.machine, TopicsMachine), topics.machine
    oldest = [began_ms(min(gids)) for gids in (machine.unfinished, machine.runs.unfinished, topics.machine.held) if gids]
    return min([machine.outcomes.clock.past_ms, *oldest])


async def expire_idempotency_keys(node: HostingNode, log: "Replica", machine: CoordinatorMachine) -> None:
    """Keeps the log's clock running while there are idempotency keys to expire. Runs while this node is the coordinator's leader."""
    while True:
        await asyncio.sleep(TICK_INTERVAL_MS / 1000)
        if machine.idempotency_keys.committed:
            await _tick(node, log)


async def _tick(node: HostingNode, log: "Replica") -> None:
    with suppress(QuorateError):  # A lost tick only makes the log retain its records for longer.
        await log.propose(stamped(node.unix_ms(), packb(Expire([]).row)), timeout=CALL_TIMEOUT_S)
