"""Remembers starts, signals and dtm's gids after their records have been evicted, so that a late repeat is not taken for a new request.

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
    """A set of digests that expire by the day. Times are steady times (log_clock.py).

    A lookup scans one bucket of each day. The first `bucket_bits` bits of a digest, up to 16, select the bucket.
    """

    def __init__(self, bucket_bits: int = 8) -> None:
        self._shift = 16 - bucket_bits
        self._buckets: dict[int, dict[int, bytes]] = {}
        """The concatenated digests, by their last day and their bucket."""
        self.memory_bytes = 0

    def __contains__(self, digest: bytes) -> bool:
        bucket = int.from_bytes(digest[:2]) >> self._shift
        return any(digest in buckets.get(bucket, b"") for buckets in self._buckets.values())

    def add(self, digest: bytes, steady_ms: int, day_count: int) -> None:
        assert len(digest) == DIGEST_BYTES, digest
        if digest not in self:
            self.extend(steady_ms // DAY_MS + day_count, digest)

    def extend(self, last_day: int, digests: bytes) -> None:
        """Adds digests that belong to the same bucket."""
        buckets = self._buckets.setdefault(last_day, {})
        bucket = int.from_bytes(digests[:2]) >> self._shift
        buckets[bucket] = buckets.get(bucket, b"") + digests
        self.memory_bytes += len(digests)

    def expire(self, steady_ms: int) -> None:
        for day in [day for day in self._buckets if day < steady_ms // DAY_MS]:
            self.memory_bytes -= sum(map(len, self._buckets.pop(day).values()))

    def rows(self) -> Iterator[tuple[int, bytes]]:
        """Yields the arguments with which `extend` restores the set."""
        return ((day, digests) for day, buckets in self._buckets.items() for digests in buckets.values())
