"""Shows how each load balancing policy treats a slow server and a failing one. The script runs in virtual time."""

import logging
from collections import Counter, defaultdict
from contextlib import ExitStack
from random import Random

from quorate import Balancer, ManualClock
from quorate.testkit.demo import argument_parser, table

LATENCIES_MS = {"fast-1": 10, "fast-2": 10, "slow": 100, "failing": 1}
POLICIES = ("round-robin", "random", "p2c", "least-connections", "peak-ewma")
CALL_COUNT = 3_000


def row(policy: str, seed: int) -> tuple[str, ...]:
    """Begins one call every millisecond, and counts the calls that each server receives."""
    clock = ManualClock()
    balancer = Balancer(list(LATENCIES_MS), policy=policy, clock=clock, rng=Random(seed))
    counts: Counter[str] = Counter()
    ending: defaultdict[int, ExitStack] = defaultdict(ExitStack)
    for now_ms in range(CALL_COUNT):
        ending[now_ms].close()
        call, pick = ExitStack(), balancer.pick()
        server = call.enter_context(pick).address
        if server == "failing":
            pick.fail()
        counts[server] += 1
        ending[now_ms + LATENCIES_MS[server]].push(call)
        clock.advance(0.001)
    mean_ms = sum(LATENCIES_MS[server] * count for server, count in counts.items()) / CALL_COUNT
    return policy, *(f"{counts[server]:,}" for server in LATENCIES_MS), f"{mean_ms:.0f} ms"


if __name__ == "__main__":
    options = argument_parser(__doc__, seed=1).parse_args()
    logging.disable()
    print(f"Where {CALL_COUNT:,} calls go. A fast server takes {LATENCIES_MS['fast-1']} ms, and the slow one {LATENCIES_MS['slow']} ms.\n")
    table(("POLICY", *map(str.upper, LATENCIES_MS), "MEAN LATENCY"), *(row(policy, options.seed) for policy in POLICIES))
