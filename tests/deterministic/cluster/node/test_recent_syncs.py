"""Sync latency reflects recent syncs, not all syncs since the node started."""

from quorate.cluster.node.monitoring.metrics import RECENT_MS, RecentSyncs
from quorate.cluster.storage.commit import SYNC_NS_BOUNDS, Counters


def test_old_syncs_are_not_counted() -> None:
    counters = Counters()
    recent = RecentSyncs(counters)
    nothing = recent.p99_us(0)
    counters.sync_counts[-2] += 50
    slow = recent.p99_us(1)
    for minute in range(1, 4):
        recent.p99_us(minute * RECENT_MS)
    counters.sync_counts[0] += 10

    assert (0, SYNC_NS_BOUNDS[-1] // 1_000) == (nothing, slow)
    assert SYNC_NS_BOUNDS[0] // 1_000 == recent.p99_us(4 * RECENT_MS)
