"""A backup of a running cluster: one node gives the state of each group, one after the other.

The rule: each group is as it was at one moment after the backup began. A node that is lost meanwhile ends the backup; it does not go on at
another, whose pieces need not be cut alike.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from quorate.cluster.backup.contents import Contents
from quorate.cluster.client import Client
from quorate.cluster.client.status import GroupStatus, NodeStatus
from quorate.cluster.config.settings import UNSAFE
from quorate.cluster.replica.group_machine import founded_in
from quorate.cluster.replicated_log import ACCESS_GROUP, BUILT_IN_GROUPS, DEFAULT_GROUP
from quorate.cluster.storage.backups import BackupHeader, BackupWriter, GroupHeader
from quorate.errors import Forbidden, NotLeader, ProtocolError, QuorateError, Unavailable, Uncertain

LOOK_S = 1.0
"""For a follower to say that it is there; then the next is asked."""
REPORT_S = 3.0
"""A member that is down delays the end of the command by so much."""
BEGIN_S = 15.0
"""For a group's state to be frozen: longer than a node waits for its leader."""
ELECTION_PAUSE_S = 0.25
"""The delay before a retry. A node refuses a backup request immediately while the group has no leader."""

Write = Callable[[bytes], Awaitable[None]]
"""Writes so many bytes, and waits until there is room for more."""


async def take(
    client: Client,
    write: Write,
    *,
    node: str | None,
    taken_unix_ms: int,
    with_users: bool | None = None,
    before_secrets: Callable[[], None] = lambda: None,
    timeout: float,
) -> Contents:
    """Write a backup of all groups, taken from `node` or else from a follower that has caught up.

    `timeout` is in seconds, for each piece and for each group to have a leader. Users and roles are included if `with_users` is true, or
    if it is None and the caller may read them. `before_secrets` is called before the first write if they may follow.
    The result does not count users and roles."""
    status = await client.status(node or await _follower(client))
    if status.unknown_groups:
        missing = ", ".join(status.unknown_groups)
        raise Unavailable(f"{status.node} does not host the groups {missing}, which others do: name another node with --node")
    if not status.groups:
        raise Unavailable(f"{status.node} has no groups yet: {status.ready_detail}")
    written: list[bytes] = []
    header = BackupHeader(
        status.cluster, status.engine, status.node, status.version, taken_unix_ms, is_of_disk=False, cluster_id=status.cluster_id
    )
    backup = BackupWriter(written.append, header)

    async def flush() -> None:
        await write(b"".join(written))
        written.clear()

    contents, groups = Contents(), list(status.groups)
    for group in groups:
        if group == ACCESS_GROUP and with_users is False:
            continue
        try:
            backup.begin(await _freeze(client, status.node, group, timeout))
        except Forbidden:
            if group == ACCESS_GROUP and with_users is None:
                continue
            raise
        while isinstance(piece := await client.ask(status.node, "backup_piece", timeout=timeout, keep_connection=True), bytes):
            if group == DEFAULT_GROUP and group not in contents.groups:
                contents.founded.update(founded_in(piece))
                # If the node still does not host one of these when its turn comes, the backup fails.
                groups += [name for name in BUILT_IN_GROUPS if name in contents.founded and name not in groups]
                if ACCESS_GROUP in groups and with_users is not False:
                    before_secrets()
            contents.groups.add(group)
            backup.add(piece)
            await flush()
        ended = backup.end()
        if piece != {"size": ended.size, "digest": ended.digest}:
            raise ProtocolError(f"{status.node}: group {group} came as {ended}, not as {piece!r:.200}; begin again")
    backup.finish()
    await flush()
    return contents


async def report_done(client: Client, node: str | None) -> None:
    """Tell all members that answer that a backup is complete: they show its age. `node` is asked who they are, else the leader."""

    async def tell(member: str) -> None:
        with suppress(QuorateError):
            await client.ask(member, "backup_done", timeout=REPORT_S)

    status = await client.status(node)
    await asyncio.gather(*(tell(member.name) for member in status.groups.get(DEFAULT_GROUP, GroupStatus()).members))


async def _follower(client: Client) -> str:
    """So that the leader need not do it as well: a follower that has caught up and answers; else the leader."""
    leading: NodeStatus = await client.status()
    if leading.engine in UNSAFE:
        return leading.node  # its other nodes do not know what is committed
    for member in leading.groups[DEFAULT_GROUP].members if DEFAULT_GROUP in leading.groups else ():
        if member.name != leading.node and member.caught_up:
            try:
                return (await client.identity(member.name, timeout=LOOK_S)).node
            except QuorateError:
                continue
    return leading.node


async def _freeze(client: Client, node: str, group: str, timeout: float) -> GroupHeader:
    """Have the node freeze the group's state, retrying for `timeout` seconds while no leader confirms that the state is current."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while True:
        try:
            return _header(group, await client.ask(node, "backup", group, timeout=max(timeout, BEGIN_S), keep_connection=True))
        except (NotLeader, Uncertain) as error:  # Uncertain: the node's read barrier timed out, which changes nothing
            if loop.time() >= deadline:
                raise Unavailable(f"no leader of group {group} confirmed the state of {node} within {timeout:g} s: {error}") from error
        await asyncio.sleep(ELECTION_PAUSE_S)


def _header(group: str, frozen: object) -> GroupHeader:
    match frozen:
        case {"machine": str(machine), "index": int(index), "term": int(term)}:
            return GroupHeader(group, machine, index, term)
        case _:
            raise ProtocolError(f"group {group}: not the beginning of a backup: {frozen!r:.200}")
