"""The state machine of the `_access` group, which stores users and roles.

A command is a msgpack array [Change, name, ...]. Its result is empty on success, and otherwise contains the error message. Sessions store
results in snapshots, so these messages must stay the same across releases (see wire/stored_messages.py). There is only one query. It
returns all users and roles, without the digests of the users' secrets and without the keys that sign tokens (signed_tokens.py).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from msgpack import Unpacker, packb, unpackb
from msgpack.exceptions import UnpackException

from quorate.cluster.security.access.changes import NAME, Change, grant_of
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.access.secrets import DIGEST_BYTES, SALT_BYTES
from quorate.cluster.security.access.signed_tokens import KEY_BYTES, KEYS_MAX, SigningKey
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.cluster.wire.stored_messages import CodedText, StoredMessage
from quorate.protocols.core import Entry
from quorate.protocols.core.machine import ExtendedMachine, MachineHooks, public_hooks_of

USERS_MAX, ROLES_MAX = 10_000, 1_000
"""The maximum user count and the maximum role count. All users and roles must fit in one response."""
GRANTS_MAX = 256
"""The maximum number of grants in one role. Whenever a role changes, the permissions of all connected users with that role are
recomputed.
"""
SNAPSHOT_VERSION, SNAPSHOT_WITH_KEYS_VERSION = 1, 2
"""The snapshot formats. The second has the signing keys as an additional last row, and is used only if there are such keys."""
CODED_ERRORS_VERSION = 2
ETCD_CHANGES_VERSION = 2
"""The version of this state machine that introduced the verb `compact` and the changes of etcd's Auth service."""
_CODED = b"\x92"
"""The first byte of an error that is stored as [code, fields]. No text starts with it."""
SIGNING_KEYS_VERSION = 1
"""The version of this state machine that introduced `Change.ADD_SIGNING_KEY`. It takes effect with command version 3."""
_ADDS_SIGNING_KEY = packb(Change.ADD_SIGNING_KEY)
_ETCD_CHANGES = tuple(packb(change) for change in Change if change.startswith("etcd "))
MALFORMED = (ValueError, TypeError, UnpackException)


class User(NamedTuple):
    """The stored account of one user: roles, secrets and limits. The limits apply per node, and 0 means unlimited."""

    roles: tuple[str, ...]
    tokens: tuple[bytes, ...] = ()
    """The digests of at most two tokens, with the older one first."""
    password: bytes = b""
    connections_max: int = 0
    rate_max: int = 0


class Accounts(ExtendedMachine):
    """The state machine that stores the users and roles. `on_changed` is called after each change."""

    state_hash_version = 1
    newest_version = CODED_ERRORS_VERSION
    earlier_versions: Mapping[int, int] = {3: SIGNING_KEYS_VERSION, **dict.fromkeys((4, 5, 6), CODED_ERRORS_VERSION)}
    version: int | None = None

    def __init__(self) -> None:
        self.users: dict[str, User] = {}
        self.roles: dict[str, tuple[Grant, ...]] = {}
        self.users_by_token: dict[bytes, str] = {}
        self.signing_keys: tuple[SigningKey, ...] = ()
        """The keys that sign tokens, with the older one first."""
        self.on_changed: Callable[[], object] = lambda: None

    def version_of(self, command: bytes) -> int:
        if command.startswith(_ETCD_CHANGES, 1):
            return ETCD_CHANGES_VERSION
        return SIGNING_KEYS_VERSION if command.startswith(_ADDS_SIGNING_KEY, 1) else 0

    def begin_anew(self, index: int) -> None:
        """Drops the signing keys, so that a restored cluster and the original do not accept each other's tokens."""
        self.signing_keys = ()

    def drop_secrets(self) -> None:
        """Removes all tokens, passwords and signing keys. Call it only on a copy of the replicated state."""
        self.users = {name: user._replace(tokens=(), password=b"") for name, user in self.users.items()}
        self.users_by_token = {}
        self.signing_keys = ()

    def grants_of(self, user: User) -> list[Grant]:
        return [grant for role in user.roles for grant in self.roles[role]]

    def hooks(self) -> MachineHooks:
        return replace(
            public_hooks_of(self),
            start_command=self.start_command,
            with_error_text=self.with_error_text,
            earlier_versions=self.earlier_versions,
        )

    def apply(self, entry: Entry) -> bytes:
        return self.with_error_text(self.start_command(entry))

    @staticmethod
    def with_error_text(result: bytes) -> bytes:
        if not result.startswith(_CODED):
            return result
        code, fields = unpackb(result)
        return StoredMessage[code].format(**fields).encode()

    def start_command(self, entry: Entry) -> bytes:
        """Applies a change, and returns the error to store, or empty bytes."""
        try:
            self._change(unpackb(entry.data))
        except MALFORMED as error:
            text = error.args[0] if error.args and isinstance(error.args[0], CodedText) else StoredMessage.INVALID_CHANGE.format()
            return packb((text.code, text.fields)) if (self.version or 0) >= CODED_ERRORS_VERSION else text.encode()
        self.on_changed()
        return b""

    def _change(self, command: object) -> None:
        match command:
            case [Change.ADD_USER, str(name), list(roles)]:
                if name in self.users:
                    raise ValueError(StoredMessage.USER_EXISTS.format(name=name))
                _check_new(name, "user", len(self.users), USERS_MAX)
                self.users[name] = User(self._known_roles(roles))
            case [Change.REMOVE_USER, str(name)]:
                self._set_tokens(name, ())
                del self.users[name]
            case [Change.SET_ROLES, str(name), list(roles)]:
                self.users[name] = self._user(name)._replace(roles=self._known_roles(roles))
            case [Change.ADD_TOKEN, str(name), bytes(digest)] if len(digest) == DIGEST_BYTES and digest not in self.users_by_token:
                self._set_tokens(name, (*self._user(name).tokens[-1:], digest))
            case [Change.RETIRE_TOKEN, str(name)]:
                self._set_tokens(name, self._user(name).tokens[-1:])
            case [Change.SET_PASSWORD, str(name), bytes(digest)] if len(digest) in (0, SALT_BYTES + DIGEST_BYTES):
                self.users[name] = self._user(name)._replace(password=digest)
            case [Change.LIMIT, str(name), int() | None as connections, int() | None as rate] if min(connections or 0, rate or 0) >= 0:
                user = self._user(name)
                self.users[name] = user._replace(
                    connections_max=user.connections_max if connections is None else connections,
                    rate_max=user.rate_max if rate is None else rate,
                )
            case [Change.ALLOW, str(name), list(rows)]:
                self._allow(name, self._grants(rows))
            case [Change.REVOKE, str(name), list(rows)]:
                self._revoke(name, self._grants(rows))
            case [Change.REMOVE_ROLE, str(name)]:
                self._known_roles([name])
                if holders := [holder for holder, user in self.users.items() if name in user.roles]:
                    raise ValueError(StoredMessage.ROLE_IN_USE.format(user=holders[0], role=name))
                del self.roles[name]
            case [Change.ADD_SIGNING_KEY, "", bytes(secret), int(ends), int(replaced)] if len(secret) == KEY_BYTES and self.version != 0:
                # Several nodes may notice at the same time that a new key is due. Only the first of their keys is stored.
                if replaced == (self.signing_keys[-1].ends_unix_s if self.signing_keys else 0):
                    self.signing_keys = (*self.signing_keys, SigningKey(secret, ends))[-KEYS_MAX:]
            case _ if (self.version or 0) >= ETCD_CHANGES_VERSION:
                self._change_for_etcd(command)
            case _:
                raise ValueError

    def _change_for_etcd(self, command: object) -> None:
        match command:
            case [Change.CREATE_USER, str(name), bytes(digest)] if len(digest) in (0, SALT_BYTES + DIGEST_BYTES):
                self._change([Change.ADD_USER, name, []])
                self._change([Change.SET_PASSWORD, name, digest])
            case [Change.ASSIGN_ROLE, str(name), str(role), list(rows)]:
                roles = [*self._user(name).roles, role]
                if rows and role not in self.roles:
                    self._allow(role, self._grants(rows))
                self._change([Change.SET_ROLES, name, roles])
            case [Change.UNASSIGN_ROLE, str(name), str(role)]:
                if role not in self._user(name).roles:
                    raise ValueError(StoredMessage.ROLE_NOT_ASSIGNED.format(name=name))
                self._unassign(role, [name])
            case [Change.CREATE_ROLE, str(name), list(rows)]:
                if name in self.roles:
                    raise ValueError(StoredMessage.ROLE_EXISTS.format(name=name))
                self._allow(name, self._grants(rows))
            case [Change.DELETE_ROLE, str(name)]:
                self._unassign(name, self.users)
                self._change([Change.REMOVE_ROLE, name])
            case [Change.SET_RANGE, str(name), list(verbs), *keys]:
                self._known_roles([name])
                replaced = self._grants([verb, *keys] for verb in (Verb.READ, Verb.WRITE))
                if not verbs and replaced.isdisjoint(self.roles[name]):
                    raise ValueError(StoredMessage.RANGE_NOT_GRANTED.format(name=name))
                self._allow(name, self._grants([verb, *keys] for verb in verbs), replaced)
            case _:
                raise ValueError

    def _unassign(self, role: str, names: Iterable[str]) -> None:
        for name in names:
            if role in (user := self.users[name]).roles:
                self.users[name] = user._replace(roles=tuple(each for each in user.roles if each != role))

    def _grants(self, rows: Iterable[object]) -> set[Grant]:
        grants = set(map(grant_of, rows))
        if (self.version or 0) < ETCD_CHANGES_VERSION and any(grant.verb is Verb.COMPACT for grant in grants):
            raise ValueError  # A replica of an earlier release does the same.
        return grants

    def _user(self, name: str) -> User:
        if name not in self.users:
            raise ValueError(StoredMessage.USER_NOT_FOUND.format(name=name))
        return self.users[name]

    def _known_roles(self, names: list[str]) -> tuple[str, ...]:
        for name in names:
            if name not in self.roles:
                raise ValueError(StoredMessage.ROLE_NOT_FOUND.format(name=name))
        return tuple(sorted(set(names)))

    def _set_tokens(self, name: str, tokens: tuple[bytes, ...]) -> None:
        user = self._user(name)
        for token in user.tokens:
            del self.users_by_token[token]
        self.users[name] = user._replace(tokens=tokens)
        self.users_by_token.update(dict.fromkeys(tokens, name))

    def _allow(self, name: str, grants: set[Grant], replaced: Iterable[Grant] = ()) -> None:
        if name not in self.roles:
            _check_new(name, "role", len(self.roles), ROLES_MAX)
        together = grants | set(self.roles.get(name, ())).difference(replaced)
        if len(together) > GRANTS_MAX:
            raise ValueError(StoredMessage.TOO_MANY_GRANTS.format(limit=GRANTS_MAX))
        self.roles[name] = tuple(sorted(together))

    def _revoke(self, name: str, grants: set[Grant]) -> None:
        self._known_roles([name])
        if missing := grants.difference(self.roles[name]):
            raise ValueError(StoredMessage.NOT_GRANTED.format(role=name, permission=Permission(*min(missing)).describe(stored=True)))
        self.roles[name] = tuple(grant for grant in self.roles[name] if grant not in grants)

    def query(self, query: bytes) -> bytes:
        users = {
            name: (user.roles, len(user.tokens), bool(user.password), user.connections_max, user.rate_max)
            for name, user in self.users.items()
        }
        return packb((users, self.roles))

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        version, keys = (SNAPSHOT_WITH_KEYS_VERSION, [self.signing_keys]) if self.signing_keys else (SNAPSHOT_VERSION, [])
        rows = [(version, len(self.roles), len(self.users)), *self.roles.items(), *self.users.items(), *keys]
        return lambda: map(packb, rows)

    def restore(self, chunks: Iterable[bytes]) -> Iterator[None]:
        unpacker, rows = Unpacker(use_list=False), []
        for chunk in chunks:
            unpacker.feed(chunk)
            rows += list(unpacker)
            yield
        (version, role_count, user_count), *rows = rows
        if version not in (SNAPSHOT_VERSION, SNAPSHOT_WITH_KEYS_VERSION):
            raise ValueError(f"the snapshot of users and roles has version {version}, expected at most {SNAPSHOT_WITH_KEYS_VERSION}")
        has_keys = version == SNAPSHOT_WITH_KEYS_VERSION
        if len(rows) != (row_count := role_count + user_count + has_keys):
            raise ValueError(f"the snapshot of users and roles is incomplete: it has {len(rows)} rows, expected {row_count}")
        self.signing_keys = tuple(SigningKey(*key) for key in rows.pop()) if has_keys else ()
        self.roles = {name: tuple(map(grant_of, grants)) for name, grants in rows[:role_count]}
        self.users = {name: User(*fields) for name, fields in rows[role_count:]}
        self.users_by_token = {token: name for name, user in self.users.items() for token in user.tokens}
        self.on_changed()


def describe(command: bytes) -> str:
    """Describes a command for the audit log. The digests of tokens and passwords are omitted."""
    try:
        change, name, *rest = unpackb(command)
        if change == Change.ADD_SIGNING_KEY:
            return str(change)
        if change == Change.SET_RANGE:
            rest = [str(grant_of([verb, *rest[1:]])) for verb in rest[0]] or [f"no longer read or {grant_of([Verb.WRITE, *rest[1:]])}"]
        elif change in (Change.ALLOW, Change.REVOKE, Change.CREATE_ROLE, Change.ASSIGN_ROLE):
            rest = [*rest[:-1], *map(grant_of, rest[-1])]
        details = [each for each in rest if type(each) is not bytes]
        return f"{Change(change)} {name} {', '.join(map(str, details))}".rstrip()
    except (*MALFORMED, IndexError):
        return "invalid user or role change"


def _check_new(name: str, kind: str, count: int, count_max: int) -> None:
    if not NAME.fullmatch(name):
        raise ValueError(StoredMessage.INVALID_NAME.format(kind=kind, name=name))
    if count >= count_max:
        raise ValueError(StoredMessage.LIMIT_REACHED.format(limit=count_max, kind=kind))
