"""Wraps a group's state machine with client sessions, the version of its commands, and the list of groups created through it.

All nodes must agree on the entry from which a command may appear in the log. If the log's version is lower than the one that the leader may
use, the leader first proposes a VERSION envelope. It has the version of the leader's release, or of the previous release while the upgrade
is unfinished (upgrade.py). A replica stops if it does not know the log's version or a command after the marker, because anything else would
make its state diverge. Before the first marker, the log comes from a release without versions. There an unknown command is rejected with a
result, and that behaviour must be preserved.

A CREATE_GROUP envelope in the default group's log names a group and its initial members. Only the first one for each name takes effect.

A snapshot starts with MARKED in the position where a release without versions stored the number of sessions. The versions and the created
groups follow.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from itertools import chain
from struct import Struct

from quorate.cluster.replicated_log import COMMANDS_VERSION, OLDER_COMMANDS_VERSION, OLDER_OWN_GROUPS
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.protocols.core import Configuration, RenumberedMachine, StateMachine, VersionedMachine
from quorate.protocols.shared.sessions import COMMAND_OFFSET, EXPIRE, IN_SESSION, PLAIN, ChunkReader, Sessions, Status

VERSION = 6
CREATE_GROUP = 7
"""The envelope kinds that follow those in sessions.py. Only a leader proposes them."""

RETRY_MS = 5_000
"""The time after which an envelope that has not taken effect is proposed again."""

MARKED = 0xFFFFFFFF
"""A value that is larger than any possible number of sessions."""

HEAD_BYTES = 32
"""The number of bytes of a command that the proposal check reads. It covers the operation code without copying a large value."""

UPGRADE_ADVICE = "install the newer release on this node"
UNFINISHED_UPGRADE = "the upgrade of this cluster is not finished: once all members run this release, run `quorate upgrade finish`"

_DONE = bytes((Status.DONE,))
_VERSION = Struct("<BII")
_CREATE_GROUP = Struct("<BB")
_MARK = Struct("<I")
_HEADER = Struct("<III")
_ROW = Struct("<BI")


class UnknownCommands(QuorateError):
    """The log contains commands that this node does not support. The node must run the same release as the others."""


class GroupMachine(Sessions):
    """Wraps a group's state machine in sessions and versioning. An unversioned state machine accepts every command."""

    def __init__(
        self,
        inner: StateMachine,
        service_groups: Collection[str] = (),
        members: Callable[[], Configuration] = Configuration,
        on_group_created: Callable[[], None] = lambda: None,
    ) -> None:
        """The last three arguments apply to the default group. They give the groups to create, its current members, and a callback for new
        groups.
        """
        super().__init__(inner)
        self.version = 0
        """The release's command version as of the last applied entry, or 0 before the first marker."""
        self.created_groups: Mapping[str, Configuration] = {}
        """The initial members of each created group."""
        self.is_upgraded: Callable[[], bool] = lambda: True
        """Returns whether the log may contain entries that the older release cannot read."""
        self.on_upgraded: Callable[[], None] = lambda: None
        """Called when the log reaches this release's command version."""
        self._versioned = inner if isinstance(inner, VersionedMachine) else None
        self._begin_version(0, 0)
        self._service_groups = service_groups
        self._members = members
        self._on_group_created = on_group_created
        self._proposed: dict[bytes, int] = {}
        """The time at which each envelope was proposed in this term, so that it is not proposed again while it is being replicated."""
        self._term = -1

    def check(self, envelope: bytes) -> None:
        """Rejects a client's proposal if no replica could apply it. This runs for every write."""
        kind = envelope[0] if envelope else PLAIN
        if kind > EXPIRE:
            raise BadRequest(f"clients may not propose an envelope of kind {kind}")
        versioned = self._versioned
        if versioned is None or kind > IN_SESSION:
            return
        begins = COMMAND_OFFSET if kind == IN_SESSION else 1
        required_version = versioned.version_of(envelope[begins : begins + HEAD_BYTES])
        if required_version is None or required_version > self._machine_version:
            self._refuse(versioned, required_version)

    def _refuse(self, versioned: VersionedMachine, required_version: int | None) -> None:
        if required_version is None or required_version > versioned.newest_version:
            raise BadRequest(f"this node does not support the command; if the client is from a newer release, {UPGRADE_ADVICE}")
        if self.version and not self.is_upgraded():
            raise BadRequest(f"the command is new in this release, and {UNFINISHED_UPGRADE}")
        raise Unavailable("the log does not accept the commands of this release yet; retry shortly")

    def opening(self, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns the envelope that opens a term for engines that do not append one. Until it is applied, the leader may not be
        up to date.
        """
        return self._once(self.mark(self._allowed_version), now_ms, term)

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        for envelope in self._wanted():
            yield from self._once(envelope, now_ms, term)
        yield from super().due(now_ms, term)

    def _once(self, envelope: bytes, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns the envelope, unless it is already being replicated."""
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
        """Returns the envelope that raises the log to this release version. The older version keeps the state machine's current version."""
        if version == COMMANDS_VERSION:
            return version_mark(version, self._newest_machine_version)
        # An unmarked log gets the state machine's version from the older release, if the machine declares one.
        older: int = getattr(self.inner, "older_version", self._newest_machine_version)
        return version_mark(version, self._machine_version if self.version else older)

    def _wanted(self) -> Iterator[bytes]:
        """Yields the envelopes that are missing from the log."""
        allowed, is_newest = self._allowed_version, self.version == COMMANDS_VERSION
        if self.version < allowed or (is_newest and self._machine_version < self._newest_machine_version):
            yield self.mark(allowed)
            return
        for group in self._service_groups:
            if group not in self.created_groups and (is_newest or group in OLDER_OWN_GROUPS):
                yield create_group_envelope(group, self._members())

    def _apply_control(self, kind: int, index: int, data: bytes) -> bytes:
        if kind == VERSION and len(data) == _VERSION.size:
            _, version, machine_version = _VERSION.unpack(data)
            self._check_version(version, machine_version)
            self._begin_version(max(version, self.version), max(machine_version, self._machine_version))
            return _DONE
        if not self.version or kind <= EXPIRE:
            return super()._apply_control(kind, index, data)
        if kind != CREATE_GROUP:
            raise UnknownCommands(f"the log contains an envelope of kind {kind}, which this release does not support; {UPGRADE_ADVICE}")
        size = _CREATE_GROUP.unpack_from(data)[1]
        group, members = data[_CREATE_GROUP.size :][:size].decode(), data[_CREATE_GROUP.size + size :]
        if group not in self.created_groups:
            # The mapping is copied, because a snapshot may still be reading the old one.
            self.created_groups = {**self.created_groups, group: Configuration.decode(members, 0)}
            self._on_group_created()
        return _DONE

    def _check_version(self, version: int, machine_version: int) -> None:
        if version > COMMANDS_VERSION:
            raise UnknownCommands(
                f"the log contains commands of version {version}, but this release supports only up to {COMMANDS_VERSION}; {UPGRADE_ADVICE}"
            )
        newest = self._newest_machine_version
        if machine_version > newest:
            raise UnknownCommands(
                f"the log contains commands of version {machine_version} for {type(self.inner).__name__}, but this node "
                f"supports only up to {newest}; stop all nodes, install the same version of the service on each, and start them "
                "again"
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
        """Resets the state for a new cluster whose log starts after `index`. Service groups are created again with the new members."""
        self.forget_sessions()
        self.created_groups = {}
        if isinstance(self.inner, RenumberedMachine):
            self.inner.begin_anew(index)

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        header = _MARK.pack(MARKED) + _HEADER.pack(self.version, self._machine_version, len(self.created_groups))
        created_groups, encode = self.created_groups, super().freeze()

        def encode_all() -> Iterator[bytes]:
            rows = [(group.encode(), members.encode()) for group, members in created_groups.items()]
            yield header + b"".join(_ROW.pack(len(group), len(members)) + group + members for group, members in rows)
            yield from encode()

        return encode_all

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        reader = ChunkReader(chunks)
        first = reader.take(_MARK.size)
        version = machine_version = 0
        created_groups: dict[str, Configuration] = {}
        if _MARK.unpack(first) == (MARKED,):
            first = b""
            version, machine_version, count = _HEADER.unpack(reader.take(_HEADER.size))
            self._check_version(version, machine_version)
            created_groups = _read_created_groups(reader, count)
        freeing = yield from super().restore(chain((first,), reader.rest()))
        # There is no yield between the swap of the sessions and this point, so the whole state appears to change atomically.
        self._begin_version(version, machine_version)
        self.created_groups = created_groups
        if created_groups:
            self._on_group_created()
        return freeing


def created_groups_in(beginning: bytes) -> list[str]:
    """Returns the created groups that are listed at the start of an encoded state. Raises ValueError if the list is truncated."""
    reader = ChunkReader([beginning])
    if _MARK.unpack(reader.take(_MARK.size)) != (MARKED,):
        return []
    _, _, count = _HEADER.unpack(reader.take(_HEADER.size))
    return list(_read_created_groups(reader, count))


def _read_created_groups(reader: ChunkReader, count: int) -> dict[str, Configuration]:
    created_groups: dict[str, Configuration] = {}
    for _ in range(count):
        group_size, members_size = _ROW.unpack(reader.take(_ROW.size))
        group = reader.take(group_size).decode()
        created_groups[group] = Configuration.decode(reader.take(members_size), 0)
    return created_groups


def version_mark(version: int, machine_version: int) -> bytes:
    """Returns the envelope that allows commands of these release and state machine versions in the rest of the log."""
    return _VERSION.pack(VERSION, version, machine_version)


def create_group_envelope(group: str, members: Configuration) -> bytes:
    """Returns the envelope that creates a group with these initial members."""
    name = group.encode()
    return _CREATE_GROUP.pack(CREATE_GROUP, len(name)) + name + members.encode()
