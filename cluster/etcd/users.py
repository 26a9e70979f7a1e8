"""The users and roles of etcd's Auth service, as a view of Quorate's own (security/access/accounts.py).

Each call is one atomic change. A permission applies only to the group that the port serves, and the role `root` stands for `administer`.
"""

import asyncio

from msgpack import packb

from quorate.cluster.etcd import status, translation
from quorate.cluster.etcd.access import Guard, user_of
from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import REQUEST_S, Group, require
from quorate.cluster.etcd.messages import Message
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.accounts import Accounts, describe
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.access.secrets import password_digest
from quorate.cluster.wire.permissions import ADMINISTRATOR, ANY_USER, Verb, audited
from quorate.cluster.wire.stored_messages import StoredMessage, reword

ROOT, ADMINISTER = "root", Grant(Verb.ADMINISTER)
VERBS = [Verb.READ], [Verb.WRITE], [Verb.READ, Verb.WRITE]
"""The verbs of each of etcd's permission types."""
SET_MODE = 'set access.mode to "required" in the configuration of the nodes (docs/operations/security.md)'

_ERRORS = {
    StoredMessage.USER_EXISTS: "etcdserver: user name already exists",
    StoredMessage.USER_NOT_FOUND: "etcdserver: user name not found",
    StoredMessage.ROLE_EXISTS: "etcdserver: role name already exists",
    StoredMessage.ROLE_NOT_FOUND: "etcdserver: role name not found",
    StoredMessage.ROLE_NOT_ASSIGNED: "etcdserver: role is not granted to the user",
    StoredMessage.RANGE_NOT_GRANTED: "etcdserver: permission is not granted to the role",
}


def refuse_without_access_control(call: EtcdCall, request: Message) -> None:
    raise _refusal(f"this cluster has no users or roles, because access control is off; {SET_MODE}")


class Users:
    """Serves the methods in `USER_METHODS` on a node that has access control."""

    def __init__(self, group: Group, guard: Guard) -> None:
        assert group.node.access is not None
        self._group = group
        self._guard = guard
        self._control = group.node.access
        self._hashing = asyncio.Lock()
        """Held while a password is hashed, which takes a thread and 16 MiB."""

    async def serve(self, call: EtcdCall, request: Message) -> None:
        method, replica = call.method.name, self._group.node.replica(ACCESS_GROUP)
        accounts = replica.machine
        assert isinstance(accounts, Accounts), accounts
        require(call, ANY_USER if _concerns_only_caller(call, request, accounts) else ADMINISTRATOR)
        stop_with(call)
        await replica.barrier(timeout=REQUEST_S)
        await room(call)
        response = call.method.response(header=self._group.header())
        with self._guard.keeping_open(call.peer):
            match method:
                case "AuthEnable":
                    self._check_enabled(accounts)
                case "UserList":
                    response.users.extend(sorted(accounts.users))
                case "RoleList":
                    response.roles.extend(sorted(accounts.roles))
                case "UserGet":
                    if request.name not in accounts.users:
                        raise _refusal(_ERRORS[StoredMessage.USER_NOT_FOUND])
                    response.roles.extend(accounts.users[request.name].roles)
                case "RoleGet":
                    if request.role not in accounts.roles:
                        raise _refusal(_ERRORS[StoredMessage.ROLE_NOT_FOUND])
                    self._add_permissions(response, accounts.roles[request.role])
                case _:
                    await self._apply(call, packb(await self._change_of(method, request, accounts)))
            call.finish(response)

    def _check_enabled(self, accounts: Accounts) -> None:
        if not self._control.is_required:
            raise _refusal(f"a client cannot enable authentication; {SET_MODE}")
        if ROOT in accounts.users and ADMINISTER not in accounts.grants_of(accounts.users[ROOT]):
            raise _refusal("etcdserver: root user does not have root role")  # etcdctl then creates the role and assigns it.

    def _add_permissions(self, response: Message, grants: tuple[Grant, ...]) -> None:
        ranges: dict[tuple[bytes, bytes], list[Verb]] = {}
        for verb, group, start, end in grants:
            if verb in VERBS[-1] and group == self._group.replica.group:
                ranges.setdefault((start, end), []).append(verb)
        if ADMINISTER in grants:
            ranges[b"", b""] = VERBS[-1]
        for (start, end), verbs in sorted(ranges.items()):
            response.perm.add(permType=VERBS.index(verbs), key=start or b"\0", range_end=b"" if end == start + b"\0" else end or b"\0")

    async def _change_of(self, method: str, request: Message, accounts: Accounts) -> tuple[object, ...]:
        match method:
            case "UserDelete" | "UserRevokeRole" if request.name in self._control.administrators:
                raise _refusal(f"{request.name} would remain an administrator; remove the name from access.administrators first")
            case "UserAdd" if not request.name:
                raise RpcError(*status.USER_EMPTY)
            case "UserAdd":
                return Change.CREATE_USER, request.name, b"" if request.options.no_password else await self._digest(request)
            case "UserChangePassword":
                return Change.SET_PASSWORD, request.name, await self._digest(request)
            case "UserDelete":
                return Change.REMOVE_USER, request.name
            case "UserGrantRole" if request.role == ROOT and ADMINISTER not in accounts.roles.get(ROOT, [ADMINISTER]):
                raise _refusal("the role root exists without the permission administer; see `quorate role list`")
            case "UserGrantRole":
                return Change.ASSIGN_ROLE, request.user, request.role, [ADMINISTER] if request.role == ROOT else []
            case "UserRevokeRole":
                return Change.UNASSIGN_ROLE, request.name, request.role
            case "RoleAdd" if not request.name:
                raise RpcError(Code.INVALID_ARGUMENT, "etcdserver: role name is empty")
            case "RoleAdd":
                return Change.CREATE_ROLE, request.name, [ADMINISTER] if request.name == ROOT else []
            case "RoleDelete":
                return Change.DELETE_ROLE, request.role
            case "RoleGrantPermission" if not 0 <= request.perm.permType < len(VERBS):
                raise RpcError(Code.INVALID_ARGUMENT, f"permType must be READ, WRITE or READWRITE, got {request.perm.permType}")
            case "RoleGrantPermission":
                return Change.SET_RANGE, request.name, VERBS[request.perm.permType], *self._range_of(request.perm)
            case _:
                assert method == "RoleRevokePermission", method
                return Change.SET_RANGE, request.role, [], *self._range_of(request)

    def _range_of(self, keys: Message) -> tuple[str, bytes, bytes]:
        start, end = translation.bounds(keys.key, keys.range_end)
        if end and end <= (start or b"\0"):
            raise RpcError(Code.INVALID_ARGUMENT, "the permission's range contains no key; give a key, and a range_end that sorts after it")
        # No key is empty, so etcd's way to start a range at the first key means the same as Quorate's.
        return self._group.replica.group, b"" if start == b"\0" and keys.range_end else start, end

    async def _digest(self, request: Message) -> bytes:
        if request.hashedPassword:
            raise RpcError(Code.INVALID_ARGUMENT, "hashedPassword is not supported, because Quorate does not use bcrypt; send the password")
        async with self._hashing:
            return await asyncio.to_thread(password_digest, request.password)

    async def _apply(self, call: EtcdCall, command: bytes) -> None:
        require(call, audited(describe(command), Verb.ADMINISTER))
        if text := await self._guard.change(command, REQUEST_S):
            known = next((theirs for ours, theirs in _ERRORS.items() if ours.match(text)), None)
            raise _refusal(known) if known else RpcError(Code.INVALID_ARGUMENT, reword(text))


def _concerns_only_caller(call: EtcdCall, request: Message, accounts: Accounts) -> bool:
    """Returns True if a user reads their own account or one of their own roles, which etcd allows."""
    method, name = call.method.name, user_of(call)
    if name not in accounts.users:
        return False
    return (method == "UserGet" and request.name == name) or (method == "RoleGet" and request.role in accounts.users[name].roles)


def _refusal(message: str) -> RpcError:
    return RpcError(Code.FAILED_PRECONDITION, message)
