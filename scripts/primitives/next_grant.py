"""Measures how long a lock is unavailable after its holder dies, and after the cluster's leader dies. The script takes about a minute.

The holder is a separate process that is killed with SIGKILL while another client waits. The waiter acquires the lock when the holder's
lease expires, one TTL after its last renewal. Then the leader is killed while two clients pass a lock back and forth and a third client
writes. The script reports the longest interval without a grant and the longest interval without an acknowledged write.

    python scripts/primitives/next_grant.py [TRIALS]
"""

import asyncio
import sys
from itertools import repeat
from statistics import median
from time import perf_counter

from quorate import Client, Lock, connect
from quorate.cluster.local import LocalCluster
from quorate.primitives.backends.keys.backend import backend_of
from quorate.testkit.closed_loop import LoadDriver, longest_gap_ms
from quorate.testkit.demo import temporary_cluster, until

TTL_S = 2.0
AROUND_S = 1.0
"""How long the load runs before the leader is killed, and again after a new leader is elected."""

HOLD = f"""
import asyncio, sys
from quorate import Lock, connect

async def main():
    async with connect(sys.argv[1]) as client, Lock("held", on=client, ttl={TTL_S}):
        print("in", flush=True)
        await asyncio.sleep(600)

asyncio.run(main())
"""


async def kill_holder(endpoints: str) -> float:
    """Kills the lock holder and returns the number of seconds until a waiting client acquires the lock."""
    holder = await asyncio.create_subprocess_exec(sys.executable, "-c", HOLD, endpoints, stdout=asyncio.subprocess.PIPE)
    try:
        assert holder.stdout is not None
        await holder.stdout.readline()
        async with connect(endpoints) as client:
            waiting = asyncio.create_task(Lock("held", on=client).acquire())

            async def is_waiting() -> bool:
                return len(await backend_of(client).contenders("lock", "held")) == 2

            await until(is_waiting, "the second client to join the lock's queue")
            killed = perf_counter()
            holder.kill()
            grant = await waiting
            entered = perf_counter()
            await grant.release()
            return entered - killed
    finally:
        if holder.returncode is None:
            holder.kill()
        await holder.wait()


async def kill_leader(cluster: LocalCluster) -> tuple[float, float]:
    """Kills the leader and returns two durations in seconds: the longest gap between lock acquisitions and the longest gap
    between writes.
    """
    grants, writes = LoadDriver(), LoadDriver()

    async def take(client: Client) -> None:
        async with Lock("handed over", on=client):
            pass

    async def run_load() -> None:
        """Waits for a new grant and a new write, because a gap is measured between two successes."""
        counts = [(driver, len(list(driver.spans()))) for driver in (grants, writes)]
        await asyncio.sleep(AROUND_S)
        await until(lambda: all(len(list(driver.spans())) > count for driver, count in counts), "a grant and a write")

    async with connect(cluster.endpoints) as one, connect(cluster.endpoints) as other, connect(cluster.endpoints) as writer:
        grants.start(grants.repeat(map(take, repeat(client))) for client in (one, other))
        writes.start([writes.repeat(iter(lambda: writer.put("key", "value"), None))])
        await run_load()
        leader = (await one.status()).node
        await asyncio.to_thread(cluster.kill, leader)
        await one.put("replaced", "")
        await run_load()
        await asyncio.gather(grants.stop(), writes.stop())
    await asyncio.to_thread(cluster.start, leader)
    await asyncio.to_thread(cluster.wait_ready)
    return longest_gap_s(grants), longest_gap_s(writes)


def longest_gap_s(driver: LoadDriver) -> float:
    successes = [ended for _, ended in driver.spans()]
    return longest_gap_ms(successes, min(successes), max(successes)) / 1000


def row(what: str, seconds: list[float]) -> None:
    print(f"{what:58}{median(seconds):5.2f} s   ({min(seconds):.2f} to {max(seconds):.2f})")


async def main(trials: int) -> None:
    with temporary_cluster() as cluster:
        row(
            f"the holder is killed, ttl {TTL_S:g} s: time until the next grant",
            [await kill_holder(cluster.endpoints) for _ in range(trials)],
        )
        gaps = [await kill_leader(cluster) for _ in range(trials)]
        row("the leader is killed: longest time without a grant", [grant for grant, _ in gaps])
        row("    ... without an acknowledged write", [write for _, write in gaps])


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if sys.argv[1:] else 5))
