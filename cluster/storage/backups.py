"""The backup file format: a single byte stream with every group of a cluster, each captured at its own point in time.

    start     magic, format, checksum of both
    frames    length, kind, checksum, body. In this order: HEADER; for each group GROUP, its STATE in chunks, GROUP_END; END
    trailer   only in a backup from the etcd port (see `Trailer`)

The state is what the group's state machine writes into a snapshot. Each frame's checksum also covers the previous checksum, so a
truncated, modified, reordered or missing frame is detected before its data is used.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from struct import Struct
from zlib import crc32

from xxhash import xxh3_64_intdigest, xxh3_128

from quorate.cluster.storage.errors import DamagedBackup, NewerFormat
from quorate.cluster.wire.codec import pack_value, unpack_value
from quorate.protocols.core.values import OPTIONAL_TRAILING

FORMAT = 1
MAGIC = b"QUORBACK"
START = Struct("<8sII")
"""The layout of a backup's first bytes, which are the magic bytes, the format version and a CRC of both."""
FRAME = Struct("<IBQ")
"""The header of a frame: the length of its body, its kind and its checksum."""
FRAME_BYTES_MAX = 1 << 20
"""The maximum size of a frame's body, so that a corrupt length cannot cause a huge allocation."""
SECTOR_BYTES = 512

HEADER, GROUP, STATE, GROUP_END, END = range(1, 6)


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """Describes where and when a backup was taken."""

    cluster: str
    engine: str
    node: str
    release: str
    taken_unix_ms: int
    is_of_disk: bool
    """True if the backup was taken from a stopped node's disk.

    Such a backup might lack acknowledged writes, and might contain writes that were never acknowledged.
    """
    cluster_id: str = field(default="", metadata=OPTIONAL_TRAILING)


@dataclass(frozen=True, slots=True)
class GroupHeader:
    """Identifies a group in a backup by its name and its state machine's name, and gives the index and term of the last applied entry."""

    group: str
    machine: str
    index: int
    term: int


@dataclass(frozen=True, slots=True)
class GroupEnd:
    """The record that ends a group's section in a backup. It holds the size and digest of the group's state."""

    size: int
    digest: str


class Trailer:
    """The end that etcdctl requires of a snapshot: zeros up to a whole number of sectors, and then the SHA-256 hash of all before it."""

    def __init__(self) -> None:
        self._size, self._hash = 0, sha256()

    def add(self, data: bytes) -> bytes:
        """Takes the next bytes of the backup, and returns them."""
        self._size += len(data)
        self._hash.update(data)
        return data

    def encode(self) -> bytes:
        return self.add(bytes(-self._size % SECTOR_BYTES)) + self._hash.digest()


class BackupWriter:
    """Writes a backup through the `write` function."""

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
        """Appends bytes to the current group's state."""
        self._size += len(state)
        self._hash.update(state)
        for at in range(0, len(state), FRAME_BYTES_MAX):
            self._frame(STATE, state[at : at + FRAME_BYTES_MAX])

    def end(self) -> GroupEnd:
        """Ends the current group, and returns its size and digest."""
        ended = GroupEnd(self._size, self._hash.hexdigest())
        self._frame(GROUP_END, pack_value(ended))
        return ended

    def write_group(self, group: GroupHeader, state: Iterable[bytes]) -> None:
        self.begin(group)
        for part in state:
            self.add(part)
        self.end()

    def finish(self) -> None:
        """Ends the backup after its last group."""
        self._frame(END, b"")

    def _frame(self, kind: int, body: bytes) -> None:
        self._checksum = _checksum(kind, body, self._checksum)
        self._write(FRAME.pack(len(body), kind, self._checksum))
        self._write(body)


class BackupReader:
    """Reads a backup through a callback (`read`).

    The callback must return the requested number of bytes, except at the end of the data. `name` identifies the backup in error messages.
    """

    def __init__(self, read: Callable[[int], bytes], name: str) -> None:
        trailer = self._trailer = Trailer()
        self._read: Callable[[int], bytes] = lambda size: trailer.add(read(size))
        self._name = name
        self._checksum = 0
        self.ended = GroupEnd(0, "")
        """The size and digest of the most recently read group."""
        start = self._read(START.size)
        if not start:
            raise self.damaged("the file is empty")
        if not start.startswith(MAGIC[: len(start)]):
            raise self.damaged("the file does not start with a backup header")
        if len(start) < START.size:
            raise self.damaged("the file is truncated")
        _, version, checksum = START.unpack(start)
        if checksum != _start_checksum(version):
            raise self.damaged("the file header is corrupt")
        if version > FORMAT:
            raise NewerFormat(name, version, FORMAT)
        self.header = self._expect(BackupHeader, HEADER)

    def groups(self) -> Iterator[GroupHeader]:
        """Yields the header of each group, and verifies the end of the backup after the last group.

        The caller must consume `state()` completely before advancing to the next group.
        """
        while True:
            kind, body = self._frame()
            if kind == END:
                break
            if kind != GROUP:
                raise self.damaged(f"expected a frame that starts a group (type {GROUP}), got a frame of type {kind}")
            yield self._value(GroupHeader, body)
        trailer = self._trailer.encode()
        if self._read(len(trailer) + 1) not in (b"", trailer):
            raise self.damaged("there is trailing data after the end of the backup, or etcdctl's checksum is wrong or truncated")

    def state(self) -> Iterator[bytes]:
        """Yields the state of the current group in chunks, and then sets `ended`."""
        size, digest = 0, xxh3_128()
        while True:
            kind, body = self._frame()
            if kind != STATE:
                break
            size += len(body)
            digest.update(body)
            yield body
        if kind != GROUP_END:
            raise self.damaged(f"expected a frame that ends the group (type {GROUP_END}), got a frame of type {kind}")
        self.ended = self._value(GroupEnd, body)
        if self.ended != GroupEnd(size, digest.hexdigest()):
            raise self.damaged("the data of a replication group does not match its recorded size and digest")

    @property
    def fingerprint(self) -> str:
        """A hash of all data read so far. Once all groups have been read, the hash identifies the backup."""
        return f"{self._checksum:016x}"

    def damaged(self, what: str) -> DamagedBackup:
        return DamagedBackup(self._name, what)

    def _expect[T](self, kind: type[T], number: int) -> T:
        found, body = self._frame()
        if found != number:
            raise self.damaged(f"expected a frame of type {number}, got a frame of type {found}")
        return self._value(kind, body)

    def _value[T](self, kind: type[T], body: bytes) -> T:
        try:
            return unpack_value(kind, body)
        except ValueError as problem:
            raise self.damaged(str(problem)) from None

    def _frame(self) -> tuple[int, bytes]:
        head = self._read(FRAME.size)
        if len(head) < FRAME.size:
            raise self.damaged("the file is truncated")
        length, kind, checksum = FRAME.unpack(head)
        if length > FRAME_BYTES_MAX:
            raise self.damaged(f"a frame of {length} bytes exceeds the maximum frame size of {FRAME_BYTES_MAX} bytes")
        body = self._read(length)
        if len(body) < length:
            raise self.damaged("the file is truncated")
        self._checksum = _checksum(kind, body, self._checksum)
        if checksum != self._checksum:
            raise self.damaged("a frame has an invalid checksum")
        return kind, body


def _start_checksum(version: int) -> int:
    return crc32(MAGIC, version)


def _checksum(kind: int, body: bytes, before: int) -> int:
    return xxh3_64_intdigest(body, seed=before ^ kind)
