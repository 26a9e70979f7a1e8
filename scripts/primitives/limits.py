"""Compares the rate that each mode of DistributedRateLimiter allows with the rate that it guarantees, with and without leader failures.

Five processes share a limit of 100 per second and send requests as fast as they can. They pause once near the end, which may allow a burst.
The nodes run the production code in the simulator and share one clock, so the peak in any second can be counted exactly. In the runs with
failures, the leader loses power every two seconds. The script uses virtual time and takes about 30 seconds.

    python scripts/primitives/limits.py [SEED]
"""

import asyncio
import sys
from bisect import bisect_left
from typing import NamedTuple

from quorate import DistributedRateLimiter, LimiterDisconnected
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster

RATE = 100
PROCESSES = 5
RETRY_S = 0.01
PAUSE_S = 1.0
LEADERS_KILLED = 3
BETWEEN_KILLS_NS = 2 * SECOND


class Measured(NamedTuple):
    promised: int
    """The guaranteed maximum number of allowed requests in any second, as long as the cluster is reachable."""
    most: int
    per_s: float
    """The average number of allowed requests per second. It is measured up to the point near the end of the run at which all processes
    briefly stop sending requests.
    """
    entries_per_use: float
    cut_off_count: int
    """The number of times that a process was disconnected from the cluster."""


def applied(cluster: SimulatedCluster) -> int:
    return max(replica.applier.index for replica in cluster.replicas())


def measure(mode: str, *, kills: bool, kill_count: int = LEADERS_KILLED, seed: int = 1) -> Measured:
    with quiet_cluster(seed) as cluster:
        times_ns: list[int] = []
        resumes_ns = 0
        cut_off: list[LimiterDisconnected] = []

        async def use(limiter: DistributedRateLimiter) -> None:
            while True:
                while cluster.loop.now_ns >= resumes_ns and (await limiter.take()).allowed:
                    times_ns.append(cluster.loop.now_ns)
                await asyncio.sleep(RETRY_S)

        async def listen(limiter: DistributedRateLimiter) -> None:
            async for event in limiter.events():
                if isinstance(event, LimiterDisconnected):
                    cut_off.append(event)

        limiters = []
        for number in range(PROCESSES):
            client, process = cluster.client(f"p{number}")
            # The value is one of MODES.
            limiters.append(DistributedRateLimiter("their-api", rate=f"{RATE}/s", on=client, mode=mode))  # type: ignore[arg-type]
            process.spawn(listen(limiters[-1]))
            process.spawn(use(limiters[-1]))
        cluster.run_for(2 * SECOND)
        times_ns.clear()
        before, began_ns = applied(cluster), cluster.loop.now_ns
        for number in range(kill_count + 1):
            if number == kill_count:
                seconds, steady_count = (cluster.loop.now_ns - began_ns) / SECOND, len(times_ns)
                resumes_ns = cluster.loop.now_ns + round(PAUSE_S * SECOND)
            leader = cluster.leader()
            if kills and leader is not None:
                cluster.hosts[leader].crash(power_loss=True)
            cluster.run_for(BETWEEN_KILLS_NS)
            cluster.heal()
        entries = applied(cluster) - before
        most = max(bisect_left(times_ns, begin + SECOND) - first for first, begin in enumerate(times_ns))
        return Measured(limiters[0].max_per_period, most, steady_count / seconds, entries / len(times_ns), len(cut_off))


def main() -> None:
    seed = int(sys.argv[1]) if len(sys.argv) > 1 else 1
    print(f"{'mode':8} {'leaders':8} {'bound':>8} {'peak per second':>16} {'average':>9} {'entries per use':>17} {'disconnects':>11}")
    for mode in ("local", "owner", "quota", "strict"):
        for kills in (False, True):
            found = measure(mode, kills=kills, seed=seed)
            row = f"{mode:8} {'killed' if kills else 'stable':8} {found.promised:8} {found.most:16} {found.per_s:9.1f}"
            print(f"{row} {found.entries_per_use:17.2f} {found.cut_off_count:11}")


if __name__ == "__main__":
    main()
