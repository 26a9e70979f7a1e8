"""The state machine of a group as a node runs it: the sessions of its clients, the version of its commands, the groups founded in it.

The rule: all nodes agree from which entry on a command may be in the log. A leader whose log has a lower version than it may use first
proposes a VERSION envelope: that of its release, or of the one before while the upgrade is not finished (upgrade.py). A replica that does
not know the version of the log, or a command after the mark, stops: whatever it did in place of the command would make its copy differ from
the others. Before the first mark the log is one of a release without versions, where an unknown command is refused with a result, and must
stay so.

A FOUND envelope in the log of the default group names a group and the members that it begins with. The first one for a name is valid.

A snapshot begins with MARKED where that of a release without versions has the number of sessions, then the versions and founded groups.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from itertools import chain
from struct import Struct

from quorate.cluster.replicated_log import COMMANDS_VERSION, OLDER_COMMANDS_VERSION, OLDER_OWN_GROUPS
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.protocols.core import Configuration, RenumberedMachine, StateMachine, VersionedMachine
from quorate.protocols.shared.sessions import COMMAND_OFFSET, EXPIRE, IN_SESSION, PLAIN, ChunkReader, Sessions, Status

VERSION = 6
FOUND = 7
"""Kinds of envelopes, after those of sessions.py. Only a leader proposes them."""

RETRY_MS = 5_000
"""An envelope that has not taken effect by then is proposed again."""

MARKED = 0xFFFFFFFF
"""More sessions than there can be."""

HEAD_BYTES = 32
"""What the check of a proposal reads of its command: enough for the number of an operation, and no copy of a large value."""

UPGRADE = "install the newer release on this node"
UNFINISHED = "the upgrade of this cluster is not finished: once all members run this release, run `quorate upgrade finish`"

_DONE = bytes((Status.DONE,))
_VERSION = Struct("<BII")
_FOUND = Struct("<BB")
_MARK = Struct("<I")
_HEADER = Struct("<III")
_ROW = Struct("<BI")


class UnknownCommands(QuorateError):
    """The log has commands that this node does not know; it must run the release that the others run."""


class GroupMachine(Sessions):
    """Sessions around a group's state machine. A machine without versions of its own takes every command."""

    def __init__(
        self,
        inner: StateMachine,
        own_groups: Collection[str] = (),
        members: Callable[[], Configuration] = Configuration,
        on_founded: Callable[[], None] = lambda: None,
    ) -> None:
        """For the default group: the groups that are to be founded, the members it has now, and whom to tell of a group that was."""
        super().__init__(inner)
        self.version = 0
        """Of the release's commands, as of the last applied entry; 0 before the first mark."""
        self.founded: Mapping[str, Configuration] = {}
        """The members that each founded group began with."""
        self.is_upgraded: Callable[[], bool] = lambda: True
        """Whether the log may have what the older release cannot read."""
        self.on_upgraded: Callable[[], None] = lambda: None
        """Called when the log says that it may."""
        self._versioned = inner if isinstance(inner, VersionedMachine) else None
        self._begin_version(0, 0)
        self._own_groups = own_groups
        self._members = members
        self._on_founded = on_founded
        self._proposed: dict[bytes, int] = {}
        """When each envelope was proposed in this term, so that it is not proposed again while it is replicated."""
        self._term = -1

    def check(self, envelope: bytes) -> None:
        """Refuse what a client wants to propose, if no replica could apply it. Runs for every write."""
        kind = envelope[0] if envelope else PLAIN
        if kind > EXPIRE:
            raise BadRequest(f"no request of a client: an envelope of kind {kind}")
        versioned = self._versioned
        if versioned is None or kind > IN_SESSION:
            return
        begins = COMMAND_OFFSET if kind == IN_SESSION else 1
        brought = versioned.version_of(envelope[begins : begins + HEAD_BYTES])
        if brought is None or brought > self._machine_version:
            self._refuse(versioned, brought)

    def _refuse(self, versioned: VersionedMachine, brought: int | None) -> None:
        if brought is None or brought > versioned.newest_version:
            raise BadRequest(f"this node does not know that command. If the client is of a newer release: {UPGRADE}")
        if self.version and not self.is_upgraded():
            raise BadRequest(f"that command is new, and {UNFINISHED}")
        raise Unavailable("the log is not marked for the commands of this release yet; ask again")

    def opening(self, now_ms: int, term: int) -> Iterable[bytes]:
        """For the leader of an engine that begins no term with an entry: until one is applied, it does not know that it is up to date."""
        return self._once(self.mark(self._allowed_version), now_ms, term)

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        for envelope in self._wanted():
            yield from self._once(envelope, now_ms, term)
        yield from super().due(now_ms, term)

    def _once(self, envelope: bytes, now_ms: int, term: int) -> Iterable[bytes]:
        """Nothing while it is being replicated."""
        if term != self._term:
            self._term, self._proposed = term, {}
        if now_ms - self._proposed.get(envelope, now_ms - RETRY_MS) < RETRY_MS:
            return ()
        self._proposed[envelope] = now_ms
        return (envelope,)

    @property
    def _allowed_version(self) -> int:
        return COMMANDS_VERSION if self.is_upgraded() else OLDER_COMMANDS_VERSION

    def mark(self, version: int) -> bytes:
        """The envelope that takes the log to this version of the release. The older one keeps the machine's version that it has."""
        if version == COMMANDS_VERSION:
            return version_mark(version, self._newest_machine_version)
        # A log without a mark gets that of the older release, where the machine says which that is.
        older: int = getattr(self.inner, "older_version", self._newest_machine_version)
        return version_mark(version, self._machine_version if self.version else older)

    def _wanted(self) -> Iterator[bytes]:
        """What the log lacks."""
        allowed, is_newest = self._allowed_version, self.version == COMMANDS_VERSION
        if self.version < allowed or (is_newest and self._machine_version < self._newest_machine_version):
            yield self.mark(allowed)
            return
        for group in self._own_groups:
            if group not in self.founded and (is_newest or group in OLDER_OWN_GROUPS):
                yield found(group, self._members())

    def _govern(self, kind: int, index: int, data: bytes) -> bytes:
        if kind == VERSION and len(data) == _VERSION.size:
            _, version, machine_version = _VERSION.unpack(data)
            self._check_version(version, machine_version)
            self._begin_version(max(version, self.version), max(machine_version, self._machine_version))
            return _DONE
        if not self.version or kind <= EXPIRE:
            return super()._govern(kind, index, data)
        if kind != FOUND:
            raise UnknownCommands(f"the log has an envelope of kind {kind}, which this release does not know: {UPGRADE}")
        size = _FOUND.unpack_from(data)[1]
        group, members = data[_FOUND.size :][:size].decode(), data[_FOUND.size + size :]
        if group not in self.founded:
            # A new mapping, because a snapshot may still be written from the old one.
            self.founded = {**self.founded, group: Configuration.decode(members, 0)}
            self._on_founded()
        return _DONE

    def _check_version(self, version: int, machine_version: int) -> None:
        if version > COMMANDS_VERSION:
            raise UnknownCommands(f"the log has commands of version {version}, this release knows them up to {COMMANDS_VERSION}: {UPGRADE}")
        newest = self._newest_machine_version
        if machine_version > newest:
            raise UnknownCommands(
                f"the log has commands of version {machine_version} for {type(self.inner).__name__}, which knows them up to {newest} here: "
                "stop all nodes, install one version of its service on all, start all"
            )

    def _begin_version(self, version: int, machine_version: int) -> None:
        self.version, self._machine_version = version, machine_version
        if self._versioned is not None:
            self._versioned.version = machine_version
        if version == COMMANDS_VERSION:
            self.on_upgraded()

    @property
    def _newest_machine_version(self) -> int:
        return self._versioned.newest_version if self._versioned is not None else 0

    def begin_anew(self, index: int) -> None:
        """This state is that of a new cluster, whose log begins after `index`. Its groups are founded with its own members."""
        self.forget_sessions()
        self.founded = {}
        if isinstance(self.inner, RenumberedMachine):
            self.inner.begin_anew(index)

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        header = _MARK.pack(MARKED) + _HEADER.pack(self.version, self._machine_version, len(self.founded))
        founded, encode = self.founded, super().freeze()

        def encode_all() -> Iterator[bytes]:
            rows = [(group.encode(), members.encode()) for group, members in founded.items()]
            yield header + b"".join(_ROW.pack(len(group), len(members)) + group + members for group, members in rows)
            yield from encode()

        return encode_all

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        reader = ChunkReader(chunks)
        first = reader.take(_MARK.size)
        version = machine_version = 0
        founded: dict[str, Configuration] = {}
        if _MARK.unpack(first) == (MARKED,):
            first = b""
            version, machine_version, count = _HEADER.unpack(reader.take(_HEADER.size))
            self._check_version(version, machine_version)
            founded = _read_founded(reader, count)
        freeing = yield from super().restore(chain((first,), reader.rest()))
        # No step lies between the swap of the sessions and this one: from the outside all of it changes at once.
        self._begin_version(version, machine_version)
        self.founded = founded
        if founded:
            self._on_founded()
        return freeing


def founded_in(beginning: bytes) -> list[str]:
    """The founded groups that an encoded state names at its beginning. Raises ValueError if the bytes end before they do."""
    reader = ChunkReader([beginning])
    if _MARK.unpack(reader.take(_MARK.size)) != (MARKED,):
        return []
    _, _, count = _HEADER.unpack(reader.take(_HEADER.size))
    return list(_read_founded(reader, count))


def _read_founded(reader: ChunkReader, count: int) -> dict[str, Configuration]:
    founded: dict[str, Configuration] = {}
    for _ in range(count):
        group_size, members_size = _ROW.unpack(reader.take(_ROW.size))
        group = reader.take(group_size).decode()
        founded[group] = Configuration.decode(reader.take(members_size), 0)
    return founded


def version_mark(version: int, machine_version: int) -> bytes:
    """From here on the log may have the commands of these versions: of the release, and of the group's state machine."""
    return _VERSION.pack(VERSION, version, machine_version)


def found(group: str, members: Configuration) -> bytes:
    """The group begins with these members."""
    name = group.encode()
    return _FOUND.pack(FOUND, len(name)) + name + members.encode()
