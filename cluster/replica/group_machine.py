"""Wraps a group's state machine to add client sessions, command versioning and the list of created service groups.

All nodes must agree on the log position from which a new kind of command is allowed. If the log's command version is lower than the version
that the leader is allowed to use, the leader first proposes a `VERSION` entry, called a version marker. The marker contains the version of
the leader's release, or the version that the cluster had before while an upgrade is unfinished (upgrade.py).

A replica stops if it does not support the log's version, or if it finds an unknown command after a marker. Continuing would make its state
diverge. Entries before the first marker were written by a release without versioning. That release rejected an unknown command by returning
an error result, and this behaviour must be preserved for those entries.

A `BATCH` entry contains several commands of one client session, and a `MERGED` entry those of any sessions (wire/batches.py).

A `CREATE_GROUP` entry in the default group's log names a new group and its initial members. Only the first such entry for each name takes
effect.

A snapshot starts with the constant `MARKED`, followed by the command versions and the list of created groups. In releases without
versioning, a snapshot started with the session count instead.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from struct import Struct
from typing import ClassVar, Final

from quorate.cluster.replicated_log import COMMANDS_VERSION, version_of_group
from quorate.cluster.wire.batches import (
    BATCH,
    BATCH_COMMANDS_VERSION,
    BATCHED_BYTES_MAX,
    LONG_COMMANDS_VERSION,
    MERGED,
    MERGED_COMMANDS_VERSION,
    WRITE_COUNT_MAX,
    decode_batch,
    decode_merged,
    encode_results,
)
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.protocols.core import Configuration, Entry, StateMachine, VersionedMachine
from quorate.protocols.shared.session_table import ChunkReader
from quorate.protocols.shared.sessions import COMMAND_OFFSET, EXPIRE, IN_SESSION, PLAIN, Sessions, Status
from quorate.steps import Steps

VERSION = 6
CREATE_GROUP: Final = 7
"""The type codes of control commands, which continue the numbering in sessions.py. Only a leader proposes these commands."""

EVICTION_COMMANDS_VERSION: Final = 4
"""The command version from which stored results are evicted (sessions.py)."""

RETRY_MS: Final = 5_000
"""The time after which the leader proposes a control command again if the command has not been applied."""

MARKED: Final = 0xFFFFFFFF
"""The first field of a versioned snapshot. Older snapshots store the session count there, and no session count can be this large."""

HEAD_BYTES: Final = 32
"""The number of leading bytes of a command that `GroupMachine.check` reads.

This is enough to include the operation code without copying a large value.
"""

UPGRADE_ADVICE: Final = "install the newer release on this machine"
"""The advice for a log that is too new. The reader is a node, or a command that verifies a backup."""
UNFINISHED_UPGRADE: Final = "the upgrade of this cluster is not finished: once all members run this release, run `quorate upgrade finish`"

_DONE: Final = bytes((Status.DONE,))
_VERSION: Final = Struct("<BII")
_CREATE_GROUP: Final = Struct("<BB")
_MARK: Final = Struct("<I")
_HEADER: Final = Struct("<III")
_ROW: Final = Struct("<BI")


class UnknownCommands(QuorateError):
    """The log contains commands that this node does not support. The node must run the same release as the other nodes."""


class GroupMachine(Sessions):
    """Adds client sessions and command versioning to a group's state machine.

    If the state machine does not declare versions, all of its commands are accepted.
    """

    state_hash_version: ClassVar[int] = 1

    def __init__(
        self,
        inner: StateMachine,
        service_groups: Collection[str] = (),
        members: Callable[[], Configuration] = Configuration,
        on_group_created: Callable[[], None] = lambda: None,
    ) -> None:
        """Wraps the state machine `inner`.

        The other arguments are used only for the default group. `service_groups` lists the groups to create. `members` returns the default
        group's current members. `on_group_created` is called when a group has been created.
        """
        super().__init__(inner)
        self.version = 0
        """The command version of the log as of the last applied entry, or 0 if no version marker has been applied yet."""
        self.created_groups: Mapping[str, Configuration] = {}
        """The initial members of each created group."""
        self.allowed_version: Callable[[], int] = lambda: COMMANDS_VERSION
        """Returns the command version that this node records in the log when it is the leader."""
        self.on_version: Callable[[int], None] = lambda version: None
        """Called with the log's command version whenever a version marker or a snapshot has been applied."""
        hooks = self.inner_hooks
        self._versioned, self._batching, self._is_plain_write = hooks.versioned, hooks.batching, hooks.is_plain_write
        self._begin_version(0, 0)
        self._service_groups = service_groups
        self._members = members
        self._on_group_created = on_group_created
        self._proposed: dict[bytes, int] = {}
        """The time at which each control command was proposed in this term. These times prevent duplicate proposals while a command is
        being replicated.
        """
        self._term = -1

    def check(self, envelope: bytes) -> None:
        """Rejects a client's proposal if no replica could apply it. This runs for every write."""
        kind = envelope[0] if envelope else PLAIN
        if kind > EXPIRE:
            raise BadRequest(f"clients cannot propose internal commands, got a command of kind {kind}")
        versioned = self._versioned
        if versioned is None or kind > IN_SESSION:
            return
        begins = COMMAND_OFFSET if kind == IN_SESSION else 1
        required_version = versioned.version_of(envelope[begins : begins + HEAD_BYTES])
        if required_version is None or required_version > self._machine_version:
            self._refuse(versioned, required_version)

    def can_batch(self, commands: list[bytes]) -> bool:
        """Returns True if every replica can apply these commands from one log entry."""
        if (rest := commands[WRITE_COUNT_MAX:]) and not (self.version >= LONG_COMMANDS_VERSION and all(map(self._is_plain_write, rest))):
            return False
        return (
            self.version >= BATCH_COMMANDS_VERSION and self._batching is not None and self._batching.can_batch(commands[:WRITE_COUNT_MAX])
        )

    def can_merge(self, envelope: bytes) -> bool:
        """Returns True for a small plain write of a session, if every replica can apply it from a merged entry. Others gain little."""
        is_plain = len(envelope) <= BATCHED_BYTES_MAX and self._is_plain_write(envelope[COMMAND_OFFSET:])
        return is_plain and envelope[0] == IN_SESSION and self.version >= MERGED_COMMANDS_VERSION

    def _refuse(self, versioned: VersionedMachine, required_version: int | None) -> None:
        if required_version is None or required_version > versioned.newest_version:
            raise BadRequest("this node does not support the command; if the client is from a newer release, upgrade the node")
        if self.version and required_version > self._machine_version_at(self._allowed_version):
            raise BadRequest(f"the command cannot be used yet, because {UNFINISHED_UPGRADE}")
        raise Unavailable(
            "the command cannot be accepted yet, because the leader is still recording which command versions the cluster "
            "supports; retry shortly"
        )

    def opening(self, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns a version marker for a new leader to propose as the first entry of its term.

        A leader's state might be out of date until an entry of its own term has been applied. The marker provides that entry for engines
        that do not append one themselves.
        """
        return self._once(self.mark(self._allowed_version), now_ms, term)

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        for envelope in self._wanted():
            yield from self._once(envelope, now_ms, term)
        yield from super().due(now_ms, term)

    def _once(self, envelope: bytes, now_ms: int, term: int) -> Iterable[bytes]:
        """Returns a tuple that contains the command, or an empty tuple if the command was proposed recently and is still being
        replicated.
        """
        if term != self._term:
            self._term, self._proposed = term, {}
        if now_ms - self._proposed.get(envelope, now_ms - RETRY_MS) < RETRY_MS:
            return ()
        self._proposed[envelope] = now_ms
        return (envelope,)

    @property
    def _allowed_version(self) -> int:
        return self.allowed_version()

    def mark(self, version: int) -> bytes:
        """Returns the version marker that raises the log's command version to `version`."""
        return version_mark(version, self._machine_version_at(version))

    def _machine_version_at(self, version: int) -> int:
        """Returns the version that the state machine has in the release with this command version."""
        if version == COMMANDS_VERSION:
            return self._newest_machine_version
        earlier_versions = self.inner_hooks.earlier_versions
        if earlier_versions is not None:
            return earlier_versions.get(version, 0)
        # The version that another state machine had in the earlier release is known only from the log.
        return self._machine_version if self.version else self._newest_machine_version

    def _wanted(self) -> Iterator[bytes]:
        """Yields the control commands that the leader still needs to propose: a version marker, or the creation of service groups."""
        allowed, is_newest = self._allowed_version, self.version == COMMANDS_VERSION
        if self.version < allowed or (is_newest and self._machine_version < self._newest_machine_version):
            yield self.mark(allowed)
            return
        for group in self._service_groups:
            if group not in self.created_groups and version_of_group(group) <= self.version:
                yield create_group_envelope(group, self._members())

    def _apply_control(self, kind: int, entry: Entry) -> bytes | Steps[bytes]:
        data = entry.data
        if kind == BATCH and self.version >= BATCH_COMMANDS_VERSION and self._batching is not None:
            return _encoded(self.apply_batch(entry, *decode_batch(data), self._batching.apply_at_once))
        if kind == MERGED and self.version >= MERGED_COMMANDS_VERSION and self._batching is not None:
            return _encoded(self.apply_merged(entry, decode_merged(data), self._batching.apply_at_once))
        if kind == VERSION and len(data) == _VERSION.size:
            _, version, machine_version = _VERSION.unpack(data)
            self._check_version(version, machine_version)
            self._begin_version(max(version, self.version), max(machine_version, self._machine_version))
            return _DONE
        if not self.version or kind <= EXPIRE:
            return super()._apply_control(kind, entry)
        if kind != CREATE_GROUP:
            raise UnknownCommands(f"the log contains a command of kind {kind}, which this release does not support; {UPGRADE_ADVICE}")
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
                f"the log contains commands of version {version}, but this release supports only versions up to "
                f"{COMMANDS_VERSION}; {UPGRADE_ADVICE}"
            )
        newest = self._newest_machine_version
        if machine_version > newest:
            raise UnknownCommands(
                f"the log contains commands of version {machine_version} for {type(self.inner).__name__}, but this node "
                f"supports only versions up to {newest}; stop all nodes, install the same version of the service on every node, "
                "and start the nodes again"
            )

    def _begin_version(self, version: int, machine_version: int) -> None:
        self.version, self._machine_version = version, machine_version
        self.evicts_results = version >= EVICTION_COMMANDS_VERSION
        if self._versioned is not None:
            self._versioned.version = machine_version
        self.on_version(version)

    @property
    def _newest_machine_version(self) -> int:
        return self._versioned.newest_version if self._versioned is not None else 0

    def begin_anew(self, index: int) -> None:
        """Resets the state for a new cluster whose log starts after `index`.

        The list of service groups is cleared, so that the groups are created again with the new cluster's members.
        """
        self.forget_sessions()
        self.created_groups = {}
        if self.inner_hooks.begin_anew is not None:
            self.inner_hooks.begin_anew(index)

    def _freeze(self, convert: Callable[[dict[int, bytes]], dict[int, bytes]]) -> Callable[[], Iterator[bytes]]:
        header = _MARK.pack(MARKED) + _HEADER.pack(self.version, self._machine_version, len(self.created_groups))
        return partial(_encode, header, self.created_groups, super()._freeze(convert))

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
    """Returns the names of the service groups that are listed at the start of an encoded state.

    Raises `ValueError` if the list is truncated.
    """
    reader = ChunkReader([beginning])
    if _MARK.unpack(reader.take(_MARK.size)) != (MARKED,):
        return []
    _, _, count = _HEADER.unpack(reader.take(_HEADER.size))
    return list(_read_created_groups(reader, count))


def _encoded(steps: Steps[list[bytes]]) -> Steps[bytes]:
    return encode_results((yield from steps))


def _read_created_groups(reader: ChunkReader, count: int) -> dict[str, Configuration]:
    created_groups: dict[str, Configuration] = {}
    for _ in range(count):
        group_size, members_size = _ROW.unpack(reader.take(_ROW.size))
        group = reader.take(group_size).decode()
        created_groups[group] = Configuration.decode(reader.take(members_size), 0)
    return created_groups


def version_mark(version: int, machine_version: int) -> bytes:
    """Returns an encoded version marker. Later log entries can contain commands up to the given release version and state
    machine version.
    """
    return _VERSION.pack(VERSION, version, machine_version)


def create_group_envelope(group: str, members: Configuration) -> bytes:
    """Returns the encoded control command that creates a group with the given initial members."""
    name = group.encode()
    return _CREATE_GROUP.pack(CREATE_GROUP, len(name)) + name + members.encode()


def _encode(header: bytes, created_groups: Mapping[str, Configuration], encode_rest: Callable[[], Iterator[bytes]]) -> Iterator[bytes]:
    rows = [(group.encode(), members.encode()) for group, members in created_groups.items()]
    yield header + b"".join([_ROW.pack(len(group), len(members)) + group + members for group, members in rows])
    yield from encode_rest()
