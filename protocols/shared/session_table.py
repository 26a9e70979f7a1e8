"""The table of client sessions as it is stored in a snapshot, where it precedes the state of the wrapped state machine."""

from collections.abc import Generator, Iterable, Iterator
from struct import Struct
from typing import Final

NONCE_BYTES: Final = 16
"""The size of the random nonce in a request to open a session. The nonce lets a retry find the session that the first attempt opened."""
RESULT_OVERHEAD: Final = 100
"""The approximate memory overhead of a stored result, in bytes."""
SMALL_BYTES_MAX: Final = 128
"""The size up to which the content of a stored result is never evicted."""
STEP_BYTES = 65_536
"""The number of bytes to encode or restore in one step, which takes well under 2 ms."""

_ROW: Final = Struct(f"<Q{NONCE_BYTES}sIQQI")
_RESULT: Final = Struct("<QI")
_COUNT: Final = Struct("<I")


class StoredBatch:
    """The small results of consecutive commands, which are stored and dropped together. Snapshots share it, so it never changes."""

    __slots__ = ("results", "sequences", "size_bytes")

    def __init__(self, sequences: range, results: list[bytes], size_bytes: int) -> None:
        self.sequences = sequences
        self.results = results
        self.size_bytes = size_bytes
        """The total size of the results, including `RESULT_OVERHEAD` for each."""


class Session:
    """The state that is kept for one client."""

    __slots__ = ("batched_count", "batches", "id", "large_bytes", "last_index", "low_water", "nonce", "results", "ttl_ms")

    def __init__(self, id: int, nonce: bytes, ttl_ms: int) -> None:
        self.id = id
        self.nonce = nonce
        self.ttl_ms = ttl_ms
        self.low_water = 0
        self.last_index = id
        self.results: dict[int, bytes] = {}
        """The results that are in none of the batches."""
        self.batches: tuple[StoredBatch, ...] = ()
        """The results that are stored by batch, in ascending order. Which of the two forms a result has is not replicated state."""
        self.batched_count = 0
        self.large_bytes = 0
        """The total size of the results that are larger than `SMALL_BYTES_MAX`."""

    def __repr__(self) -> str:
        return f"<Session {self.id} low_water={self.low_water} results={self.result_count} last_index={self.last_index}>"

    @property
    def result_count(self) -> int:
        return len(self.results) + self.batched_count

    @property
    def last_sequence(self) -> int:
        """The highest sequence number that has a result, or 0."""
        return max(self.batches[-1].sequences[-1] if self.batches else 0, max(self.results, default=0))

    def split_batches(self, sequence: int) -> None:
        """Moves the batches that start at or before `sequence` into `results`."""
        while self.batches and (batch := self.batches[0]).sequences.start <= sequence:
            with_batches(self.results, (batch,))
            self.batches = self.batches[1:]
            self.batched_count -= len(batch.results)


def with_batches(results: dict[int, bytes], batches: Iterable[StoredBatch]) -> dict[int, bytes]:
    """Adds the results of the batches to `results`, and returns that dictionary."""
    for batch in batches:
        results.update(zip(batch.sequences, batch.results, strict=True))
    return results


def encode_row(session: Session) -> bytes:
    return _ROW.pack(session.id, session.nonce, session.ttl_ms, session.low_water, session.last_index, session.result_count)


def encode_table(rows: list[bytes], results: Iterable[dict[int, bytes]]) -> Iterator[bytes]:
    parts = [_COUNT.pack(len(rows))]
    size = 0
    for part in _pieces(zip(rows, results, strict=True)):
        parts.append(part)
        size += len(part)
        if size >= STEP_BYTES:
            yield b"".join(parts)
            parts, size = [], 0
    yield b"".join(parts)


def _pieces(rows: Iterable[tuple[bytes, dict[int, bytes]]]) -> Iterator[bytes]:
    for row, results in rows:
        yield row
        for sequence in sorted(results):
            yield _RESULT.pack(sequence, len(results[sequence]))
            yield results[sequence]


def decode_table(stream: ChunkReader, sessions: dict[int, Session]) -> Generator[None, None, int]:
    """Decodes the sessions into `sessions`, and returns the total size of their results."""
    kept, step = 0, STEP_BYTES
    for _ in range(stream.count()):
        id, nonce, ttl_ms, low_water, last_index, count = _ROW.unpack(stream.take(_ROW.size))
        session = sessions[id] = Session(id, nonce, ttl_ms)
        session.low_water, session.last_index = low_water, last_index
        for _ in range(count):
            sequence, length = _RESULT.unpack(stream.take(_RESULT.size))
            session.results[sequence] = stream.take(length)
            kept += length + RESULT_OVERHEAD
            session.large_bytes += length if length > SMALL_BYTES_MAX else 0
            if stream.taken >= step:
                step = stream.taken + STEP_BYTES
                yield
        if stream.taken >= step:
            step = stream.taken + STEP_BYTES
            yield
    return kept


class ChunkReader:
    """Reads fields from a snapshot that arrives in chunks of any size. The bytes after the session table are passed to the wrapped state
    machine.
    """

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._buffer = b""
        self._position = 0
        self.taken = 0

    def take(self, size: int) -> bytes:
        end = self._position + size
        if end > len(self._buffer):
            self._fill(size)
            end = size
        taken = self._buffer[self._position : end]
        self._position = end
        self.taken += size
        return taken

    def count(self) -> int:
        value: int = _COUNT.unpack(self.take(_COUNT.size))[0]
        return value

    def rest(self) -> Iterator[bytes]:
        if self._position < len(self._buffer):
            yield self._buffer[self._position :]
        yield from self._chunks

    def _fill(self, size: int) -> None:
        parts = [self._buffer[self._position :]]
        have = len(parts[0])
        while have < size:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise ValueError(f"the snapshot is truncated in its session table: expected {size} bytes, got {have}")
            parts.append(chunk)
            have += len(chunk)
        self._buffer, self._position = b"".join(parts), 0
