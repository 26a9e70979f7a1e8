"""A backup as one stream of bytes: every group of a cluster, each as it was at one moment of its own.

    start     magic, format, checksum of both
    frames    length, kind, checksum, body. In this order: HEADER; for each group GROUP, its STATE in pieces, GROUP_END; END

The state is what the group's state machine writes into a snapshot. The checksum of a frame covers the one before it too, so that what was
cut, changed, moved or left out is found before any of it is used.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from struct import Struct
from typing import TypeVar
from zlib import crc32

from xxhash import xxh3_64_intdigest, xxh3_128

from quorate.cluster.storage.errors import DamagedBackup, NewerFormat
from quorate.cluster.wire.codec import pack_value, unpack_value
from quorate.protocols.core.values import LATE

FORMAT = 1
MAGIC = b"QUORBACK"
START = Struct("<8sII")
"""Magic, format, CRC of both."""
FRAME = Struct("<IBQ")
"""Length of the body, kind, checksum."""
FRAME_BYTES_MAX = 1 << 20
"""Of a body: a damaged length must not ask for gigabytes."""

HEADER, GROUP, STATE, GROUP_END, END = range(1, 6)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """Where and when it was taken."""

    cluster: str
    engine: str
    node: str
    release: str
    taken_unix_ms: int
    is_of_disk: bool
    """From the disk of a stopped node: it may lack writes that were acknowledged, and have some that were not."""
    cluster_id: str = field(default="", metadata=LATE)


@dataclass(frozen=True, slots=True)
class GroupHeader:
    """A group, the name of its state machine, and the last entry of its log that is part of the state."""

    group: str
    machine: str
    index: int
    term: int


@dataclass(frozen=True, slots=True)
class GroupEnd:
    """What the state before it has to be."""

    size: int
    digest: str


class BackupWriter:
    """Writes one through `write`."""

    def __init__(self, write: Callable[[bytes], object], header: BackupHeader) -> None:
        self._write = write
        self._checksum = 0
        self._size = 0
        self._hash = xxh3_128()
        start = START.pack(MAGIC, FORMAT, _start_checksum(FORMAT))
        write(start)
        self._frame(HEADER, pack_value(header))

    def begin(self, group: GroupHeader) -> None:
        self._size, self._hash = 0, xxh3_128()
        self._frame(GROUP, pack_value(group))

    def add(self, state: bytes) -> None:
        """The next bytes of the group's state."""
        self._size += len(state)
        self._hash.update(state)
        for at in range(0, len(state), FRAME_BYTES_MAX):
            self._frame(STATE, state[at : at + FRAME_BYTES_MAX])

    def end(self) -> GroupEnd:
        """That was all of the group."""
        ended = GroupEnd(self._size, self._hash.hexdigest())
        self._frame(GROUP_END, pack_value(ended))
        return ended

    def write_group(self, group: GroupHeader, state: Iterable[bytes]) -> None:
        self.begin(group)
        for part in state:
            self.add(part)
        self.end()

    def finish(self) -> None:
        """That was the last group."""
        self._frame(END, b"")

    def _frame(self, kind: int, body: bytes) -> None:
        self._checksum = _checksum(kind, body, self._checksum)
        self._write(FRAME.pack(len(body), kind, self._checksum))
        self._write(body)


class BackupReader:
    """Reads one through `read`, which gives so many bytes, and fewer only at the end. `name` stands in errors."""

    def __init__(self, read: Callable[[int], bytes], name: str) -> None:
        self._read = read
        self._name = name
        self._checksum = 0
        self.ended = GroupEnd(0, "")
        """Of the group whose state was read last."""
        start = read(START.size)
        if not start:
            raise self.damaged("it is empty")
        if not start.startswith(MAGIC[: len(start)]):
            raise self.damaged("it does not begin as a backup does")
        if len(start) < START.size:
            raise self.damaged("it is cut short")
        _, version, checksum = START.unpack(start)
        if checksum != _start_checksum(version):
            raise self.damaged("its first bytes are not what was written")
        if version > FORMAT:
            raise NewerFormat(name, version, FORMAT)
        self.header = self._expect(BackupHeader, HEADER)

    def groups(self) -> Iterator[GroupHeader]:
        """Each group in turn. Its `state` has to be read to the end before the next one. The last step makes sure that all is there."""
        while True:
            kind, body = self._frame()
            if kind == END:
                break
            if kind != GROUP:
                raise self.damaged(f"a frame of kind {kind} stands where a group begins")
            yield self._value(GroupHeader, body)
        if self._read(1):
            raise self.damaged("it goes on after its end")

    def state(self) -> Iterator[bytes]:
        """The state of the group, in pieces; `ended` is known afterwards."""
        size, digest = 0, xxh3_128()
        while True:
            kind, body = self._frame()
            if kind != STATE:
                break
            size += len(body)
            digest.update(body)
            yield body
        if kind != GROUP_END:
            raise self.damaged(f"a frame of kind {kind} stands within a group")
        self.ended = self._value(GroupEnd, body)
        if self.ended != GroupEnd(size, digest.hexdigest()):
            raise self.damaged("the state of a group is not what was written")

    @property
    def fingerprint(self) -> str:
        """Of all that was read so far: once all groups are, of this backup and no other."""
        return f"{self._checksum:016x}"

    def damaged(self, what: str) -> DamagedBackup:
        return DamagedBackup(self._name, what)

    def _expect(self, kind: type[T], number: int) -> T:
        found, body = self._frame()
        if found != number:
            raise self.damaged(f"a frame of kind {found} stands where one of kind {number} belongs")
        return self._value(kind, body)

    def _value(self, kind: type[T], body: bytes) -> T:
        try:
            return unpack_value(kind, body)
        except ValueError as problem:
            raise self.damaged(str(problem)) from None

    def _frame(self) -> tuple[int, bytes]:
        head = self._read(FRAME.size)
        if len(head) < FRAME.size:
            raise self.damaged("it is cut short")
        length, kind, checksum = FRAME.unpack(head)
        if length > FRAME_BYTES_MAX:
            raise self.damaged(f"a frame of {length} bytes is longer than any that was written")
        body = self._read(length)
        if len(body) < length:
            raise self.damaged("it is cut short")
        self._checksum = _checksum(kind, body, self._checksum)
        if checksum != self._checksum:
            raise self.damaged("the checksum of a frame is wrong")
        return kind, body


def _start_checksum(version: int) -> int:
    return crc32(MAGIC, version)


def _checksum(kind: int, body: bytes, before: int) -> int:
    return xxh3_64_intdigest(body, seed=before ^ kind)
