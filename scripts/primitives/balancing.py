"""Shows how each load balancing policy treats a slow server and a failing one. The script runs in virtual time."""

import logging
from collections import Counter, defaultdict
from contextlib import ExitStack
from random import Random

from quorate import Balancer, ManualClock
from quorate.testkit.demo import Finding, argument_parser, conclude, table

LATENCIES_MS = {"fast-1": 10, "fast-2": 10, "slow": 100, "failing": 1}
BLIND_POLICIES = ("round-robin", "random")
POLICIES = (*BLIND_POLICIES, "p2c", "least-connections", "peak-ewma")
CALL_COUNT = 3_000


def count_calls(policy: str, seed: int) -> Counter[str]:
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
    return counts


def row(policy: str, counts: Counter[str]) -> tuple[str, ...]:
    mean_ms = sum(LATENCIES_MS[server] * count for server, count in counts.items()) / CALL_COUNT
    return policy, *(f"{counts[server]:,}" for server in LATENCIES_MS), f"{mean_ms:.0f} ms"


if __name__ == "__main__":
    options = argument_parser(__doc__, seed=1).parse_args()
    logging.disable()
    print(f"Where {CALL_COUNT:,} calls go. A fast server takes {LATENCIES_MS['fast-1']} ms, and the slow one {LATENCIES_MS['slow']} ms.\n")
    calls = {policy: count_calls(policy, options.seed) for policy in POLICIES}
    table(("POLICY", *map(str.upper, LATENCIES_MS), "MEAN LATENCY"), *(row(policy, counts) for policy, counts in calls.items()))
    failed_count = max(counts["failing"] for counts in calls.values())
    blind = min(calls[policy]["slow"] for policy in BLIND_POLICIES) / CALL_COUNT
    watching = max(calls[policy]["slow"] for policy in POLICIES if policy not in BLIND_POLICIES) / CALL_COUNT
    conclude(
        Finding("Every policy ejects a server that fails.", f"it received at most {failed_count} calls", failed_count < CALL_COUNT / 100),
        Finding(
            "Only a policy that watches the load avoids a server that is merely slow.",
            f"{' and '.join(BLIND_POLICIES)} sent it at least {blind:.0%} of the calls, and the others at most {watching:.0%}",
            watching < blind / 2,
        ),
    )
