"""Takes a backup of a running cluster by reading the state of each group in turn from one node.

Each group is captured at a single point in time after the backup began. If the node fails in the meantime, the backup fails too. It cannot
resume from another node, which may split the state into different chunks.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from quorate.cluster.backup.contents import BackupContents
from quorate.cluster.client import Client
from quorate.cluster.client.status import GroupStatus, NodeStatus
from quorate.cluster.config.settings import UNSAFE
from quorate.cluster.replica.group_machine import created_groups_in
from quorate.cluster.replicated_log import ACCESS_GROUP, BUILT_IN_GROUPS, DEFAULT_GROUP
from quorate.cluster.storage.backups import BackupHeader, BackupWriter, GroupHeader
from quorate.errors import Forbidden, NotLeader, ProtocolError, QuorateError, Unavailable, Uncertain

PROBE_TIMEOUT_S = 1.0
"""How long to wait for a follower to respond before trying the next one."""
REPORT_TIMEOUT_S = 3.0
"""The timeout for reporting a completed backup to a member. A member that is down delays the command by this long."""
FREEZE_TIMEOUT_S = 15.0
"""The timeout for freezing a group's state. It is longer than the time for which a node waits for its leader."""
ELECTION_RETRY_S = 0.25
"""The delay before a retry. A node refuses a backup request immediately while the group has no leader."""

Write = Callable[[bytes], Awaitable[None]]
"""A function that writes the given bytes and waits until there is room for more."""


async def take(
    client: Client,
    write: Write,
    *,
    node: str | None,
    taken_unix_ms: int,
    with_users: bool | None = None,
    before_secrets: Callable[[], None] = lambda: None,
    timeout: float,
) -> BackupContents:
    """Writes a backup of all groups, read from `node` or, by default, from a follower that has caught up.

    `timeout` is in seconds, and applies to each chunk and to the wait for each group's leader. Users and roles are included if `with_users`
    is true, or if it is None and the caller may read them. If they may be included, `before_secrets` is called before the first write. The
    result does not contain the numbers of users and roles.
    """
    status = await client.status(node or await _choose_source(client))
    if status.unknown_groups:
        missing = ", ".join(status.unknown_groups)
        raise Unavailable(f"{status.node} does not host the groups {missing}, which other nodes host; choose another node with --node")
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

    contents, groups = BackupContents(), list(status.groups)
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
                contents.created_groups.update(created_groups_in(piece))
                # The backup fails if the node still does not host one of these groups when it is requested.
                groups += [name for name in BUILT_IN_GROUPS if name in contents.created_groups and name not in groups]
                if ACCESS_GROUP in groups and with_users is not False:
                    before_secrets()
            contents.groups.add(group)
            backup.add(piece)
            await flush()
        ended = backup.end()
        if piece != {"size": ended.size, "digest": ended.digest}:
            raise ProtocolError(
                f"{status.node}: group {group} was received as {ended}, but the node reported {piece!r:.200}; retry the backup"
            )
    backup.finish()
    await flush()
    return contents


async def report_done(client: Client, node: str | None) -> None:
    """Notifies all reachable members that a backup has completed, so that they can show its age.

    The list of members is read from `node` or, by default, from the leader.
    """

    async def notify(member: str) -> None:
        with suppress(QuorateError):
            await client.ask(member, "backup_done", timeout=REPORT_TIMEOUT_S)

    status = await client.status(node)
    await asyncio.gather(*(notify(member.name) for member in status.groups.get(DEFAULT_GROUP, GroupStatus()).members))


async def _choose_source(client: Client) -> str:
    """Returns a reachable follower that has caught up, to keep the load off the leader. Falls back to the leader."""
    leading: NodeStatus = await client.status()
    if leading.engine in UNSAFE:
        return leading.node  # The other nodes do not know which entries are committed.
    for member in leading.groups[DEFAULT_GROUP].members if DEFAULT_GROUP in leading.groups else ():
        if member.name != leading.node and member.caught_up:
            try:
                return (await client.identity(member.name, timeout=PROBE_TIMEOUT_S)).node
            except QuorateError:
                continue
    return leading.node


async def _freeze(client: Client, node: str, group: str, timeout: float) -> GroupHeader:
    """Freezes the group's state on the node, retrying for up to `timeout` seconds until a leader confirms that the state is current."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while True:
        try:
            return _header(group, await client.ask(node, "backup", group, timeout=max(timeout, FREEZE_TIMEOUT_S), keep_connection=True))
        except (NotLeader, Uncertain) as error:  # Uncertain means that the node's read barrier timed out, which has no side effects.
            if loop.time() >= deadline:
                raise Unavailable(f"no leader of group {group} confirmed the state of {node} within {timeout:g} s: {error}") from error
        await asyncio.sleep(ELECTION_RETRY_S)


def _header(group: str, frozen: object) -> GroupHeader:
    match frozen:
        case {"machine": str(machine), "index": int(index), "term": int(term)}:
            return GroupHeader(group, machine, index, term)
        case _:
            raise ProtocolError(f"group {group}: expected the header of a backup, got {frozen!r:.200}")
