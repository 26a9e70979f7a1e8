"""High-water marks, which record outside a log how far that log is known to have been durable.

A log alone cannot show that its end is missing (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST 2018). Each
node therefore keeps a mark for its own log, which reveals a shortened log, and one for each peer's log, which reveals a data directory
that was replaced by an older copy. A mark is recorded only after the batch is durable. It can be late but never early, so a crash cannot
make a complete log look incomplete.

Sequence numbers are not enough, because a copy can write other batches with the same numbers. A mark also names the run of the process.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from struct import Struct
from typing import NamedTuple
from zlib import crc32

import msgpack

from quorate.cluster.storage.files import Files, read_file, replace_file

RUNS_MAX = 32
"""The number of runs that a node remembers. A mark of an earlier run is compared only by its sequence number."""
MARKS_MAX = 48
"""The number of storage ids whose marks are kept. They must fit into one slot."""
SLOT_BYTES = 8192
SLOT_HEADER = Struct("<II")  # The length and the CRC of the slot's contents.
MARK = Struct("<QQQ")


class Mark(NamedTuple):
    """A position in the history of a log: the incarnation and the random id of a run, and the sequence number of a batch."""

    incarnation: int
    run: int
    sequence: int


def includes(history: Sequence[Mark], mark: Mark) -> bool:
    """Returns True if a log has everything up to the mark. `history` lists the start of each run, and then the end of the log."""
    if mark.incarnation >= history[0].incarnation and not any(known.run == mark.run for known in history):
        return False
    end_of_run = next((start for start in history if start.incarnation > mark.incarnation), history[-1])
    return mark.sequence <= end_of_run.sequence


def has_forked(history: Sequence[Mark], missing: Mark) -> bool:
    """Returns True if a log that lacks the mark has been continued by another run."""
    *runs, end = history
    return any(run.incarnation >= missing.incarnation and run.run != missing.run and run.sequence < end.sequence for run in runs)


def encode_marks(marks: Sequence[Mark], storage: str) -> bytes:
    """Encodes marks with a checksum that also covers the storage id, because a corrupted mark would accuse a sound node."""
    body = b"".join(MARK.pack(*mark) for mark in marks)
    return crc32(storage.encode() + body).to_bytes(4) + body


def decode_marks(data: bytes, storage: str) -> list[Mark]:
    """Decodes at least one mark, or raises ValueError."""
    body = data[4:]
    if not body or len(body) % MARK.size or crc32(storage.encode() + body).to_bytes(4) != data[:4]:
        raise ValueError("the high-water marks have an invalid checksum")
    return [Mark(*fields) for fields in MARK.iter_unpack(body)]


class HighWaterFile:
    """The marks on disk. The file has two slots that are overwritten in turn, so that a torn write leaves the previous marks."""

    def __init__(self, files: Files, path: str) -> None:
        self._files = files
        self._path = path
        self._serial = 0
        self.marks: dict[str, Mark] = {}
        """The mark of each storage id, least recently updated first."""
        self.is_replaceable = False
        """True if the other members can rebuild this node. It is stored here because it is needed when the log is unreadable."""
        with suppress(OSError):  # An unreadable file counts as missing.
            data = read_file(files, path).ljust(2 * SLOT_BYTES, b"\0")
            for offset in (0, SLOT_BYTES):
                length, checksum = SLOT_HEADER.unpack_from(data, offset)
                body = data[offset + SLOT_HEADER.size :][:length]
                if body and crc32(body) == checksum:
                    self._load(*msgpack.unpackb(body))

    def _load(self, serial: int, is_replaceable: bool, marks: dict[str, list[int]]) -> None:
        if serial > self._serial:
            self._serial, self.is_replaceable = serial, is_replaceable
            self.marks = {storage: Mark(*fields) for storage, fields in marks.items()}

    @property
    def is_stored(self) -> bool:
        return self._serial > 0

    def raise_to(self, storage: str, mark: Mark) -> None:
        self.marks[storage] = max(mark, self.marks.pop(storage, mark))
        if len(self.marks) > MARKS_MAX:
            del self.marks[next(iter(self.marks))]

    def save(self, marks: dict[str, Mark]) -> None:
        """Durably stores a copy of `marks`. This blocks, and only one thread at a time may call it."""
        serial = self._serial + 1
        body = msgpack.packb((serial, self.is_replaceable, marks))
        if not self._files.exists(self._path):
            replace_file(self._files, self._path, bytes(2 * SLOT_BYTES))
        with closing(self._files.open(self._path)) as file:
            file.write((SLOT_HEADER.pack(len(body), crc32(body)), body), serial % 2 * SLOT_BYTES)
            file.sync()  # On a newly opened file, `write_synced` would first look up the type of the file system.
        self._serial = serial
