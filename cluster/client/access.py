"""Users and roles, as an administrator reads and changes them."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgpack import packb, unpackb

from quorate.cluster.client.client import Client
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.changes import Change, grant_of
from quorate.cluster.security.access.rights import Grant
from quorate.errors import BadRequest, ProtocolError, QuorateError


class UserInfo(NamedTuple):
    """The limits hold at each node; 0 is none."""

    roles: tuple[str, ...] = ()
    token_count: int = 0
    has_password: bool = False
    connections_max: int = 0
    rate_max: int = 0


class SecurityStatus(NamedTuple):
    """Of one node."""

    tls: str
    access: str
    administrators: list[str]
    ends_unix_s: dict[str, int]
    """When its "certificate", its "intermediate" certificates if it has any, and its "authority" expire."""
    problem: str
    """Why its newest files are not in use."""

    @staticmethod
    def decode(reply: object) -> "SecurityStatus":
        if not isinstance(reply, dict) or not reply.keys() >= set(SecurityStatus._fields):
            raise ProtocolError(f"not the security of a node: {reply!r:.100}")
        return SecurityStatus(*(reply[name] for name in SecurityStatus._fields))


class Answers(NamedTuple):
    """By the name of each node: its answer, or why it gave none."""

    given: Mapping[str, object]
    missing: Mapping[str, QuorateError]


async def ask_every_node(client: Client, method: str, nodes: Sequence[str] = ()) -> Answers:
    """All members at once, or these."""
    given: dict[str, object] = {}
    missing: dict[str, QuorateError] = {}

    async def ask(node: str) -> None:
        try:
            given[node] = await client.ask(node, method)
        except QuorateError as error:
            missing[node] = error

    await asyncio.gather(*map(ask, nodes or [member.name for member in await client.members()]))
    return Answers(dict(sorted(given.items())), dict(sorted(missing.items())))


class AccessAdministration:
    """Use `begin` to make one. `administrators` are those of the leader's configuration."""

    def __init__(self, client: Client, administrators: list[str], timeout: float) -> None:
        self._client = client
        self._group = client.group(ACCESS_GROUP)
        self._timeout = timeout
        self.administrators = administrators

    @staticmethod
    async def begin(client: Client, *, timeout: float) -> "AccessAdministration":
        """BadRequest if the cluster has no users."""
        security = SecurityStatus.decode(await client.call("security", repeatable=True))
        if security.access == "open":
            raise BadRequest(
                'this cluster has no users: set access.mode to "observe" or "required" on every node (docs/operations/security.md)'
            )
        return AccessAdministration(client, security.administrators, timeout)

    async def read(self) -> tuple[dict[str, UserInfo], dict[str, list[Grant]]]:
        """All users, and all roles."""
        users, roles = unpackb(await self._group.query(b"", timeout=self._timeout), use_list=False)
        return (
            {name: UserInfo(*row[: len(UserInfo._fields)]) for name, row in sorted(users.items())},
            {name: list(map(grant_of, rows)) for name, rows in sorted(roles.items())},
        )

    async def groups(self) -> list[str]:
        """Those that the leader hosts or has heard of."""
        status = await self._client.status()
        return sorted({*status.groups, *status.unknown_groups})

    async def change(self, change: Change, name: str, *arguments: object) -> list[str]:
        """Make it once, and wait until it holds at every node. Gives the nodes that have not confirmed that. BadRequest."""
        if name in self.administrators and change in (Change.REMOVE_USER, Change.SET_ROLES, Change.LIMIT):
            raise BadRequest(f"{name} has all rights by the nodes' configuration: take it out of access.administrators first")
        if name in self.administrators and change in (Change.ADD_TOKEN, Change.SET_PASSWORD) and name not in (await self.read())[0]:
            raise BadRequest(f"{name} is known only to the nodes' configuration, which holds no secrets: first `quorate user add {name}`")
        nodes = [member.name for member in await self._client.members()]  # first: the change may take this client's own rights
        if refusal := await self._group.propose(packb((change, name, *arguments)), timeout=self._timeout):
            raise BadRequest(refusal.decode())
        return list((await ask_every_node(self._client, "access_catch_up", nodes)).missing)
