"""Measures the throughput of messages, compared with plain writes to the same three-node cluster.

    LOAD       PER SECOND  RATIO TO WRITES
    writes         14,000
    sent           12,000             0.85
    ...

    writes      single-key writes
    sent        messages outside transactions
    decided     only the broker's work: storing an undecided (half) message and then deciding its transaction
    alone       complete transactions that contain only a message
    half        complete transactions with a message and an in-memory database, whose commit determines the outcome
    consumed    the sent messages, received and acknowledged by one consumer

Usage: python scripts/transactions/messages.py [IN_FLIGHT] [SECONDS] [ROUNDS]
"""

import sys
import time
from collections.abc import Mapping
from statistics import median

import uvloop

from quorate import connect
from quorate.testkit import closed_loop
from quorate.testkit.demo import temporary_cluster
from quorate.transactions import Coordinator
from quorate.transactions.records import Mode
from quorate.transactions.resources import BranchId, BranchResult, DecidingResource, Work
from quorate.transactions.topics.operations import Decide, Hold

BODY = {"order": 7, "text": "x" * 80}
CONSUMED = 5_000
WARM_S = 0.3


class Memory(DecidingResource):
    """A database whose commit costs nothing."""

    name = identity = "memory"
    decides = asks_for_decisions = True

    async def open(self, coordinator: str) -> None: ...

    async def begin(self, branch: BranchId, *, timeout: float) -> "MemoryWork":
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

    async def remove_old(self, horizon_ms: int) -> bool:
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


async def measure(endpoints: str, in_flight: int, lasts_s: float, rounds: int) -> None:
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
                async with tx.work_on(memory):
                    pass

        loads = {"writes": write, "sent": send, "decided": decided, "alone": alone, "half": half}
        found: dict[str, list[float]] = {name: [] for name in (*loads, "consumed")}
        async with coordinator:
            for round_ in range(rounds):
                for name, load in loads.items():
                    driver = await closed_loop.measure(iter(load, None), in_flight, lasts_s, warm_s=WARM_S)
                    found[name].append(driver.rate())
                available = min(CONSUMED, round(sum(found["sent"]) * lasts_s))  # Waiting for more would block forever.
                found["consumed"].append(await consume(coordinator, f"round{round_}", available))
        print(f"{'LOAD':10} {'PER SECOND':>10} {'RATIO TO WRITES':>16}")
        for name, rates in found.items():
            part = median(each / writes for each, writes in zip(rates, found["writes"]))
            print(f"{name:10} {median(rates):10,.0f} {part:16.2f}")


async def consume(coordinator: Coordinator, group: str, wanted: int) -> float:
    count, began = 0, time.perf_counter()
    async for message in coordinator.messages("sent", group=group):
        await message.ack()
        count += 1
        if count >= wanted:
            break
    return count / (time.perf_counter() - began)


def main(in_flight: int = 64, lasts_s: float = 1.0, rounds: int = 3) -> None:
    with temporary_cluster() as cluster:
        uvloop.run(measure(cluster.endpoints, int(in_flight), float(lasts_s), int(rounds)))


if __name__ == "__main__":
    main(*sys.argv[1:])  # type: ignore[arg-type]
