"""The leader's part in deleting old records: it keeps the log's clock running, and tells databases which of their records are obsolete."""

import asyncio
from contextlib import suppress

from msgpack import packb

from quorate.cluster.node.services import HostingNode
from quorate.errors import QuorateError
from quorate.transactions.model.commands import Expire
from quorate.transactions.model.encoding import slices, stamped
from quorate.transactions.model.records import began_ms
from quorate.transactions.model.resources import TOPICS
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.coordinator.log_clock import TICK_INTERVAL_MS
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from quorate.transactions.node.groups import CALL_TIMEOUT_S
lazy from quorate.cluster.replica.replica import Replica

LISTED_MAX = 60_000
"""The maximum number of gids in a horizon, which take 2 MB. Further old runs hold the horizon back."""


async def horizon_except_runs(node: HostingNode, log: Replica, machine: CoordinatorMachine, age_ms: int) -> tuple[int, str]:
    """Returns a horizon that disregards the runs of durable sagas, and the gids of the runs that began more than `age_ms` before it.

    A run can last for years, and would stop the cleanup of every database. Ended runs are listed too, because an attempt might be late.
    """
    horizon_ms = await _horizon_ms(node, log, machine)
    first_young, old = f"{horizon_ms - age_ms:012x}", list[str]()
    for gids in slices([*machine.runs.unfinished, *machine.runs.ended]):
        old += (gid for gid in gids if gid < first_young)
        await asyncio.sleep(0)
    old.sort()
    return began_ms(old[LISTED_MAX]) + age_ms if len(old) > LISTED_MAX else horizon_ms, " ".join(old[:LISTED_MAX])


async def _horizon_ms(node: HostingNode, log: Replica, machine: CoordinatorMachine) -> int:
    """Returns a Unix time that has certainly passed, and before which no transaction began that is unfinished or has held messages."""
    if node.unix_ms() - machine.outcomes.clock.wall_ms >= TICK_INTERVAL_MS:  # Otherwise the clock of an idle log would not advance.
        await _tick(node, log)
    topics = node.replica(TOPICS)
    await topics.barrier(timeout=CALL_TIMEOUT_S)
    await log.barrier(timeout=CALL_TIMEOUT_S)
    assert isinstance(topics.machine, TopicsMachine), topics.machine
    transactions = machine.unfinished.keys() - machine.runs.unfinished.keys()
    oldest = [began_ms(min(gids)) for gids in (transactions, topics.machine.held) if gids]
    return min([machine.outcomes.clock.past_ms, *oldest])


async def expire_idempotency_keys(node: HostingNode, log: Replica, machine: CoordinatorMachine) -> None:
    """Keeps the log's clock running while there are idempotency keys or dtm's gids to expire. Runs on the coordinator's leader."""
    while True:
        await asyncio.sleep(TICK_INTERVAL_MS / 1000)
        if machine.idempotency_keys.committed or any(machine.dtm.counts):
            await _tick(node, log)


async def _tick(node: HostingNode, log: Replica) -> None:
    with suppress(QuorateError):  # A lost tick only makes the log retain its records for longer.
        await log.propose(stamped(node.unix_ms(), packb(Expire([]).row)), timeout=CALL_TIMEOUT_S)
