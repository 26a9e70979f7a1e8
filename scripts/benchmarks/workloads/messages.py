"""Measures the throughput of messages, compared with plain writes to the same three-node cluster.

The loads are:

    writes      single-key writes
    sent        messages outside transactions
    decided     only the broker's work: storing an undecided (half) message and then deciding its transaction
    alone       complete transactions that contain only a message
    half        complete transactions with a message and an in-memory database, whose commit determines the outcome
    consumed    the sent messages, received and acknowledged by one consumer
"""

import time
from collections.abc import Mapping

import uvloop

from benchmarks.rounds import turns
from benchmarks.run import Run
from quorate import connect
from quorate.testkit import closed_loop
from quorate.transactions import Coordinator
from quorate.transactions.model.records import Mode
from quorate.transactions.model.resources import BranchId, BranchResult, DecidingResource, Work
from quorate.transactions.model.topics.operations import Decide, Hold

BODY = {"order": 7, "text": "x" * 80}
CONSUMED = 5_000
WARM_S = 0.3


class Memory(DecidingResource):
    """A database whose commit costs nothing."""

    name = identity = "memory"
    decides = asks_for_decisions = True

    async def open(self, coordinator: str) -> None: ...

    async def begin(self, branch: BranchId, *, timeout: float) -> MemoryWork:
        return MemoryWork()

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        return BranchResult.COMMITTED if commit else BranchResult.ROLLED_BACK

    async def settle(self, branch: BranchId) -> bool:
        return True

    async def prepared(self) -> list[BranchId]:
        return []

    async def read_identity(self) -> str:
        return self.identity

    async def unfinished(self, coordinator: str) -> dict[BranchId, Mode]:
        return {}

    async def finish_again(self, branch: BranchId, mode: Mode, *, commit: bool) -> str:
        return ""

    async def remove_old(self, horizon_ms: int, kept: object = ()) -> bool:
        return False

    async def recorded_commit(self, branch: BranchId) -> bool:
        return True

    async def close(self) -> None: ...


class MemoryWork(Work):
    @property
    def session(self) -> None:
        return None

    async def prepare(self) -> None: ...

    async def commit(self) -> None: ...

    async def abandon(self) -> None: ...


async def compare(endpoints: str, run: Run) -> None:
    async with connect(endpoints) as client:
        coordinator, memory = Coordinator(client, service="demo"), Memory()
        coordinator._participants.add_resource(memory)

        async def write() -> None:
            await client.put("key", b"x" * 100)

        async def send() -> None:
            await coordinator.send("sent", BODY)

        async def decided() -> None:
            topics, gid = coordinator._messages.opened(), coordinator._opened().new_gid()
            await topics.write(Hold(gid, topics.worker, "memory", 10_000, [topics.row("decided", BODY, "", gid)]))
            await topics.write(Decide(gid, True))

        async def alone() -> None:
            async with coordinator.begin() as tx:
                await tx.send("alone", BODY)

        async def half() -> None:
            async with coordinator.begin() as tx:
                await tx.send("half", BODY)
                async with tx._branches.work_on(memory):
                    pass

        loads = {"writes": write, "sent": send, "decided": decided, "alone": alone, "half": half}
        sent_count, options = 0, run.options
        async with coordinator:
            for round_, in_flight, name in turns(options.rounds, options.in_flight, [*loads, "consumed"]):
                if name == "consumed":  # Waiting for more messages than were sent would block forever.
                    rate = await consume(coordinator, f"round{round_}-{in_flight}", min(CONSUMED, sent_count))
                else:
                    rate = (await closed_loop.measure(iter(loads[name], None), in_flight, options.secs, warm_s=WARM_S)).rate()
                    sent_count += round(rate * options.secs) if name == "sent" else 0
                run.record(round_, f"operations per second, {in_flight} in flight", name, rate)


async def consume(coordinator: Coordinator, group: str, wanted: int) -> float:
    count, began = 0, time.perf_counter()
    async for message in coordinator.messages("sent", group=group):
        await message.ack()
        count += 1
        if count >= wanted:
            break
    return count / (time.perf_counter() - began)


def measure(run: Run) -> None:
    uvloop.run(compare(run.cluster().endpoints, run))
