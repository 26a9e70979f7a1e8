"""Checks the results of a run against Quorate's performance targets. Most targets are relative to etcd or ZooKeeper."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import eq, ge, le, lt
from statistics import median

from benchmarks.quorate_cluster import ETCD_API
from benchmarks.results import Results

STALL_MS_MAX = 100.0
CPU_US_MAX = {"client": 25.0, "leader": 30.0, "follower1": 12.0}
FAILOVER_MS_MAX = 300.0
STRONG_ENGINES = ("zab", "multipaxos", "kraft")
ENGINE_RATIO_MIN = 0.8
"""The minimum expected write throughput of an engine, as a fraction of Raft's throughput."""
ETCD_API_RATIO_MIN = 0.5
"""The minimum expected throughput of the etcd port, as a fraction of etcd's throughput with the same client."""


@dataclass(frozen=True, slots=True)
class Target:
    text: str
    measured: str
    met: bool | None
    """True if the target was met, False if it was missed, or None if this run did not measure it."""


def judge(results: Results) -> Iterator[Target]:
    yield from _writes(results)
    yield from _engines(results)
    yield from _reads(results)
    yield from _etcd_api(results)
    yield from _watches(results)
    yield from _locks(results)
    yield from _failover(results)
    yield from _endurance(results)


def _compare(text: str, value: float | None, good: Callable[[float, float], bool], bound: float, unit: str = "x") -> Target:
    if value is None:
        return Target(text, "", None)
    return Target(text, f"{value:,.2f} {unit}", good(value, bound))


def _writes(results: Results) -> Iterator[Target]:
    for in_flight in (64, 256):
        for peer, name in (("etcd", "etcd"), ("zookeeper", "ZooKeeper")):
            yield _compare(f"writes at {in_flight}: at least 4 x {name}", results.ratio("ops_per_s", "write", peer, in_flight), ge, 4)
        rate = results.ratio("ops_per_s", "separate-write", "etcd", in_flight)
        yield _compare(f"writes from {in_flight} separate clients: at least 2.5 x etcd", rate, ge, 2.5)
    for in_flight in (64, 256):
        yield _compare(f"p99 of writes at {in_flight}: below etcd's", results.ratio("p99_ms", "write", "etcd", in_flight), lt, 1)
    yield _compare("p50 of writes at 1: no worse than etcd's", results.ratio("p50_ms", "write", "etcd", 1), le, 1)
    for peer in ("etcd-python", "zookeeper-python"):
        for in_flight in (64, 256):
            rate = results.ratio("ops_per_s", "write", peer, in_flight)
            yield _compare(f"writes at {in_flight}: at least 5 x {peer}", rate, ge, 5)
    for role, aim in CPU_US_MAX.items():
        rows = results.rows(op="write", system="quorate", in_flight=256)
        costs = [cost[role] for cost in results.by_role("cpu_us_per_write", rows)]
        middle = median(costs) if costs else None
        name = role.rstrip("1")
        yield _compare(f"CPU per write on the {name}: at most {aim:.0f} us", middle, le, aim, "us at 256")


def _engines(results: Results) -> Iterator[Target]:
    """Yields the throughput targets of the engines selected with --engines."""
    for engine in STRONG_ENGINES:
        for in_flight in (64, 256):
            ratios = results.quotients("ops_per_s", "write", (f"quorate-{engine}", "quorate"), in_flight)
            if ratios:
                text = f"writes at {in_flight}: {engine} at least {ENGINE_RATIO_MIN:.0%} of Raft"
                yield _compare(text, median(ratios), ge, ENGINE_RATIO_MIN)


def _etcd_api(results: Results) -> Iterator[Target]:
    """Yields the throughput targets of the etcd port, if it was measured beside etcd."""
    for op in ("write", "read"):
        if ratios := results.quotients("ops_per_s", op, (ETCD_API, "etcd"), 64):
            yield _compare(
                f"{op}s at 64 through the etcd port: at least {ETCD_API_RATIO_MIN} x etcd", median(ratios), ge, ETCD_API_RATIO_MIN
            )


def _locks(results: Results) -> Iterator[Target]:
    """Yields the performance targets for locks, if locks were measured."""
    for peer, least in (("etcd", 2.5), ("zookeeper-python", 5.0)):
        if ratio := results.ratio("ops_per_s", "lock", peer, 64):
            yield _compare(f"locks at 64: at least {least} x {peer}", ratio, ge, least)
    put = results.median("p50_ms", op="write", system="quorate", in_flight=1)
    # Only `held-handover` ensures that the next contender is already waiting. If the lock is released at once, the contender might not be
    # queued yet.
    for in_flight in results.in_flight("held-handover"):
        handed = results.median("p50_ms", op="held-handover", system="quorate", in_flight=in_flight)
        if put and handed and in_flight > 1:
            yield _compare(f"lock handover to a waiting client, {in_flight} contenders: at most 1.5 x one write", handed / put, le, 1.5)


def _reads(results: Results) -> Iterator[Target]:
    yield _compare("leader reads at 1: at least as many as ZooKeeper", results.ratio("ops_per_s", "leader-read", "zookeeper", 1), ge, 1)
    for in_flight in (64, 256):
        text = f"reads at {in_flight}: at least 2 x the better of etcd and ZooKeeper"
        ratios = [results.ratio("ops_per_s", "read", peer, in_flight) for peer in ("etcd", "zookeeper")]
        known = [ratio for ratio in ratios if ratio is not None]
        # The faster peer is the one with the smaller ratio.
        yield _compare(text, min(known) if len(known) == len(ratios) else None, ge, 2)


def _watches(results: Results) -> Iterator[Target]:
    few, many = (results.median("p50_ms", op="watch", system="quorate", in_flight=count) for count in (1_000, 10_000))
    yield _compare("an event for 10,000 watches: at most 10 x the time for 1,000", many / few if few and many else None, le, 10)
    yield _compare("an event for 10,000 watches: less time than etcd", results.ratio("p50_ms", "watch", "etcd", 10_000), lt, 1)


def _failover(results: Results) -> Iterator[Target]:
    ours = results.median("gap_ms", op="failover", system="quorate")
    for peer, name in (("etcd", "etcd's"), ("zookeeper", "ZooKeeper's")):
        theirs = results.median("gap_ms", op="failover", system=peer)
        text = f"failover: median below {name}"
        if ours is None or theirs is None:
            yield Target(text, "", None)
        else:
            yield Target(text, f"{ours:,.0f} ms vs. {theirs:,.0f} ms", ours < theirs)
    yield _compare(f"failover: at most {FAILOVER_MS_MAX:.0f} ms", ours, le, FAILOVER_MS_MAX, "ms")


def _endurance(results: Results) -> Iterator[Target]:
    elections = results.median("elections", op="soak", system="quorate")
    yield _compare("no election under full load", elections, eq, 0, "elections")
    stall, keys = results.median("snapshot_stall_ms", op="state", system="quorate"), results.median("keys", op="state") or 1_000_000
    yield _compare(f"snapshot of {keys:,.0f} keys: no request waits over {STALL_MS_MAX:.0f} ms", stall, le, STALL_MS_MAX, "ms")
    lost = [int(str(row["lost"])) for row in results.rows(op="verify")]
    if lost:
        yield Target("every acknowledged write is read back", f"{sum(lost)} lost", sum(lost) == 0)
    else:
        yield Target("every acknowledged write is read back", "", None)
