"""Remembers the starts and signals whose runs have left the table, so that a late repeat of one is not taken for a new request.

Invariant: a digest stays for at least the time that `add` was given, and takes little more memory than its own bytes.
"""

from collections.abc import Iterator

from quorate.transactions.model.sagas.records import DIGEST_BYTES

DAY_MS = 86_400_000
START_DAY_COUNT, SIGNAL_DAY_COUNT = 35, 7
"""How long a start is remembered after its run's retention, which covers a monthly job, and a signal after its run's restart.

Signals can be far more numerous than runs. A week exceeds the time for which the senders of webhooks retry, and matches the inbox.
"""


class Digests:
    """A set of digests that expire by the day. Times are steady times (log_clock.py)."""

    def __init__(self) -> None:
        self._buckets: dict[int, dict[int, bytes]] = {}
        """The concatenated digests, by their last day and their first byte."""
        self.memory_bytes = 0

    def __contains__(self, digest: bytes) -> bool:
        return any(digest in buckets.get(digest[0], b"") for buckets in self._buckets.values())

    def add(self, digest: bytes, steady_ms: int, day_count: int) -> None:
        assert len(digest) == DIGEST_BYTES, digest
        if digest not in self:
            self.extend(steady_ms // DAY_MS + day_count, digest)

    def extend(self, last_day: int, digests: bytes) -> None:
        """Adds digests that have the same first byte."""
        buckets = self._buckets.setdefault(last_day, {})
        buckets[digests[0]] = buckets.get(digests[0], b"") + digests
        self.memory_bytes += len(digests)

    def expire(self, steady_ms: int) -> None:
        for day in [day for day in self._buckets if day < steady_ms // DAY_MS]:
            self.memory_bytes -= sum(map(len, self._buckets.pop(day).values()))

    def rows(self) -> Iterator[tuple[int, bytes]]:
        """Yields the arguments with which `extend` restores the set."""
        return ((day, digests) for day, buckets in self._buckets.items() for digests in buckets.values())
