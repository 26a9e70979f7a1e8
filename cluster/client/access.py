"""The client side of user and role administration."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgpack import packb, unpackb

from quorate.cluster.client.client import Client
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.changes import ALL_VERBS, Change, grant_of
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.wire.stored_messages import StoredMessage, reword
from quorate.errors import BadRequest, ProtocolError, QuorateError


class UserInfo(NamedTuple):
    """The description of one user: roles, credentials and limits. The limits apply per node, and 0 means unlimited."""

    roles: tuple[str, ...] = ()
    token_count: int = 0
    has_password: bool = False
    connections_max: int = 0
    rate_max: int = 0


class SecurityStatus(NamedTuple):
    """The TLS and access control status of one node."""

    tls: str
    access: str
    administrators: list[str]
    ends_unix_s: dict[str, int]
    """The expiry times of the node's certificates, in Unix seconds. The keys are "certificate", "authority" and, if the node has
    intermediate certificates, "intermediate".
    """
    problem: str
    """The reason why the node could not load its latest TLS files, or an empty string if loading succeeded."""

    @staticmethod
    def decode(reply: object) -> SecurityStatus:
        if not isinstance(reply, dict) or not reply.keys() >= set(SecurityStatus._fields):
            raise ProtocolError(f"invalid security status in the response: {reply!r:.100}")
        return SecurityStatus(*(reply[name] for name in SecurityStatus._fields))


class NodeResponses(NamedTuple):
    """The result or the error from each node, keyed by node name."""

    results: Mapping[str, object]
    errors: Mapping[str, QuorateError]


async def call_all_nodes(client: Client, method: str, nodes: Sequence[str] = (), *, timeout: float | None = None) -> NodeResponses:
    """Calls an RPC method concurrently on the given nodes. If no nodes are given, it calls the method on all members."""
    results: dict[str, object] = {}
    errors: dict[str, QuorateError] = {}

    async def ask(node: str) -> None:
        try:
            results[node] = await client.ask(node, method, timeout=timeout)
        except QuorateError as error:
            errors[node] = error

    await asyncio.gather(*map(ask, nodes or [member.name for member in await client.members()]))
    return NodeResponses(dict(sorted(results.items())), dict(sorted(errors.items())))


class AccessAdministration:
    """Reads and changes users and roles. Use `begin` to create an instance. The `administrators` attribute lists the administrators that
    are named in the leader's configuration.
    """

    def __init__(self, client: Client, administrators: list[str], timeout: float) -> None:
        self._client = client
        self._group = client.group(ACCESS_GROUP)
        self._timeout = timeout
        self.administrators = administrators

    @staticmethod
    async def begin(client: Client, *, timeout: float) -> AccessAdministration:
        """Creates an instance. Raises BadRequest if access control is disabled."""
        security = SecurityStatus.decode(await client.call("security", read_only=True))
        if security.access == "open":
            raise BadRequest(
                'access control is disabled in this cluster: set access.mode to "observe" or "required" on every node '
                "(docs/operations/security.md)"
            )
        return AccessAdministration(client, security.administrators, timeout)

    async def read(self) -> tuple[dict[str, UserInfo], dict[str, list[Grant]]]:
        """Returns all users and all roles."""
        users, roles = unpackb(await self._group.query(ALL_VERBS, timeout=self._timeout), use_list=False)
        return (
            {name: UserInfo(*row[: len(UserInfo._fields)]) for name, row in sorted(users.items())},
            {name: list(map(grant_of, rows)) for name, rows in sorted(roles.items())},
        )

    async def groups(self) -> list[str]:
        """Returns the names of the groups that the leader hosts or has learned about from its peers."""
        status = await self._client.status()
        return sorted({*status.groups, *status.unknown_groups})

    async def change(self, change: Change, name: str, *arguments: object) -> list[str]:
        """Applies a change to a user or role exactly once, and waits until the change takes effect on every node.

        Returns the names of the nodes that did not confirm the change. Raises BadRequest if the change is rejected.
        """
        if name in self.administrators and change in (Change.REMOVE_USER, Change.SET_ROLES, Change.LIMIT):
            raise BadRequest(f"{name} is an administrator in the nodes' configuration: remove the name from access.administrators first")
        if name in self.administrators and change in (Change.ADD_TOKEN, Change.SET_PASSWORD) and name not in (await self.read())[0]:
            raise BadRequest(
                f"user {name} exists only in access.administrators, which cannot hold a token or password: run `quorate user "
                f"add {name}` first"
            )
        # List the members first, because the change may revoke this client's own permissions.
        nodes = [member.name for member in await self._client.members()]
        if refusal := await self._group.propose(packb((change, name, *arguments)), timeout=self._timeout):
            may_be_new = change is Change.ALLOW and refusal.decode() == StoredMessage.INVALID_CHANGE.stored
            advice = "; during an upgrade, `compact` can be granted only after `quorate upgrade finish`" if may_be_new else ""
            raise BadRequest(reword(refusal.decode()) + advice)
        return list((await call_all_nodes(self._client, "access_catch_up", nodes)).errors)
