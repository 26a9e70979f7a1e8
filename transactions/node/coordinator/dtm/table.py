"""The transactions of dtm's protocol in one replica, by their names.

Invariant: a name and its outcome are remembered for at least a day after the transaction has ended. If the name were used again, the
participants' barriers would skip every step, and a saga that had been compensated would report success.
"""

from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator
from typing import Any

from msgpack import packb, unpackb

from quorate.transactions.model.records import COMMITTED, ROLLED_BACK, pack
from quorate.transactions.model.sagas.records import digest
from quorate.transactions.node.coordinator.digests import DAY_MS, Digests
from quorate.transactions.node.coordinator.dtm.records import MIXED, DtmRecord, Options
from quorate.transactions.node.coordinator.outcomes import packed_slices

ENDED_BYTES_MAX = 16 << 20
"""The memory for the whole records of ended transactions, about 25,000 small ones. Beyond it, or after a day, only a digest is kept."""
RECORD_BYTES, BRANCH_BYTES, ENDED_BYTES = 700, 400, 300
"""The memory overhead of an unfinished record, of one of its branches, and of an ended record."""
BUCKET_BITS = 12
"""With a hundred transactions per second, a lookup scans about 150 kB."""
EVICTED_MAX = 1_000
"""The maximum number of records that one eviction turns into digests, which takes a few milliseconds."""
SLICE_COUNT = 20
"""The number of records in one slice of a snapshot. Each can take megabytes."""


class DtmTable:
    def __init__(self) -> None:
        self.unfinished: dict[str, DtmRecord] = {}
        """The unfinished transactions, by gid."""
        self._gids: dict[str, str] = {}
        self._ended: OrderedDict[str, tuple[int, int, bytes]] = OrderedDict()
        """The steady time of the end, the decision and the packed record, by name and oldest first."""
        self._digests = Digests(BUCKET_BITS)
        self._unfinished_bytes = self._ended_bytes = 0

    @property
    def counts(self) -> tuple[int, int, int]:
        """The argument of `restore`."""
        return len(self.unfinished), len(self._ended), self._digests.memory_bytes

    @property
    def memory_bytes(self) -> int:
        """The memory that counts towards the quota. That of the ended records is bounded, and users cannot free it."""
        return self._unfinished_bytes + self._digests.memory_bytes

    def find(self, name: str) -> DtmRecord | None:
        if (gid := self._gids.get(name)) is not None:
            return self.unfinished[gid]
        if (ended := self._ended.get(name)) is not None:
            return DtmRecord.from_row(unpackb(ended[2]))
        for state in (COMMITTED, ROLLED_BACK, MIXED) if self._digests.memory_bytes else ():
            if digest(name, state) in self._digests:
                return DtmRecord(name, "", "", "", 0, Options(), (), b"", state, ended_ms=-1)
        return None

    def put(self, record: DtmRecord) -> None:
        self._unfinished_bytes += _memory_bytes(record) - _memory_bytes(self.unfinished.get(record.gid))
        self.unfinished[record.gid] = record
        self._gids[record.name] = record.gid

    def end(self, record: DtmRecord, steady_ms: int) -> None:
        self._unfinished_bytes -= _memory_bytes(self.unfinished.pop(self._gids.pop(record.name)))
        self._add_ended(record.name, steady_ms, record.state, pack(record))
        self.evict(steady_ms)

    def _add_ended(self, name: str, steady_ms: int, state: int, packed: bytes) -> None:
        self._ended[name] = steady_ms, int(state), packed
        self._ended_bytes += ENDED_BYTES + len(packed)

    def evict(self, steady_ms: int) -> None:
        self._digests.expire(steady_ms)
        for _ in range(min(EVICTED_MAX, len(self._ended))):
            name, (ended_ms, state, packed) = next(iter(self._ended.items()))
            if steady_ms - ended_ms < DAY_MS:
                if self._ended_bytes <= ENDED_BYTES_MAX:
                    return
                self._digests.add(digest(name, state), steady_ms, 1)
            del self._ended[name]
            self._ended_bytes -= ENDED_BYTES + len(packed)

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        unfinished, ended, digests = list(self.unfinished.values()), list(self._ended.items()), list(self._digests.rows())

        def encode() -> Iterator[bytes]:
            yield from packed_slices(unfinished, SLICE_COUNT)
            yield from packed_slices(ended, SLICE_COUNT)
            yield from map(packb, digests)

        return encode

    def restore(self, stream: Iterator[Any], unfinished_count: int = 0, ended_count: int = 0, digest_bytes: int = 0) -> Generator[None]:
        while len(self.unfinished) < unfinished_count:
            for row in next(stream):
                self.put(DtmRecord.from_row(row))
            yield
        while len(self._ended) < ended_count:
            for name, ended in next(stream):
                self._add_ended(name, *ended)
            yield
        while self._digests.memory_bytes < digest_bytes:
            self._digests.extend(*next(stream))
            yield


def _memory_bytes(record: DtmRecord | None) -> int:
    if record is None:
        return 0
    size = RECORD_BYTES + len(record.options.headers) + len(record.options.check_url)
    for branch in record.branches:
        size += BRANCH_BYTES + len(branch.forward_url) + len(branch.backward_url) + len(branch.payload)
    return size
