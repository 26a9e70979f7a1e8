"""Takes a backup of a running cluster by reading the state of all groups from one node, one group after another.

Each group is captured at a single point in time after the backup began. If the node fails during the backup, the backup fails too. A backup
cannot resume from another node, because that node might split the state into different chunks.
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
from quorate.errors import NotLeader, ProtocolError, QuorateError, Unavailable, Uncertain

PROBE_TIMEOUT_S = 1.0
"""How long to wait for a follower to respond before trying the next follower."""
REPORT_TIMEOUT_S = 3.0
"""How long the backup command waits for each member when it reports that the backup has completed.

If a member is down, the command is delayed by this time.
"""
FREEZE_TIMEOUT_S = 15.0
"""The timeout of the request that freezes a group's state on a node.

The node must contact the leader to serve that request, so this timeout must exceed the node's own timeout for reaching the leader.
"""
ELECTION_RETRY_S = 0.25
"""The delay before a refused backup request is retried. While a group has no leader, a node refuses such requests immediately."""

Write = Callable[[bytes], Awaitable[None]]
"""A function that writes the given bytes and waits until the destination can accept more data."""


async def take(
    client: Client,
    write: Write,
    *,
    node: str | None,
    taken_unix_ms: int,
    with_users: bool = True,
    before_secrets: Callable[[], None] = lambda: None,
    timeout: float,
) -> BackupContents:
    """Writes a backup of all groups. The data is read from the given node or, by default, from a follower that has caught up.

    `timeout` is in seconds. It applies separately to each chunk and to the wait for each group's leader.

    Unless `with_users` is False, users and roles are included, and a caller who may not read them gets `Forbidden`. If the backup might
    include them, `before_secrets` is called before anything is written. The result does not report how many there are.
    """
    status = await client.status(node or await _choose_source(client))
    if missing := ", ".join(await _missing_groups(client, status)):
        raise Unavailable(f"{status.node} does not host some of the cluster's groups (missing: {missing}); choose another node with --node")
    if not status.groups:
        raise Unavailable(f"cannot take a backup, because {status.node} has no groups yet: {status.ready_detail}")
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
        if group == ACCESS_GROUP and not with_users:
            continue
        frozen, omits_secrets = await _freeze(client, status.node, group, timeout)
        backup.begin(frozen)
        contents.has_secrets |= group == ACCESS_GROUP and not omits_secrets
        while isinstance(piece := await client.ask(status.node, "backup_piece", timeout=timeout, keep_connection=True), bytes):
            if group == DEFAULT_GROUP and group not in contents.groups:
                contents.created_groups.update(created_groups_in(piece))
                # If the node still does not host one of these groups by the time that group is requested, the backup fails.
                groups += [name for name in BUILT_IN_GROUPS if name in contents.created_groups and name not in groups]
                if ACCESS_GROUP in groups and with_users:
                    before_secrets()
            contents.groups.add(group)
            backup.add(piece)
            await flush()
        ended = backup.end()
        if piece != {"size": ended.size, "digest": ended.digest}:
            raise ProtocolError(
                f"the data received from {status.node} for group {group} ({ended}) does not match the size and digest that the "
                f"node reported ({piece!r:.200}); retry the backup"
            )
    backup.finish()
    await flush()
    return contents


async def _missing_groups(client: Client, source: NodeStatus) -> list[str]:
    """Returns the groups that only other members host. The source itself knows of such a group only if the group sends it messages."""
    groups = set(source.unknown_groups)

    async def ask(member: str) -> None:
        with suppress(QuorateError):
            hosted = (await client.status(member, timeout=PROBE_TIMEOUT_S)).groups
            groups.update(name for name, group in hosted.items() if group.last and name not in BUILT_IN_GROUPS)

    await asyncio.gather(*(ask(each.name) for each in source.groups.get(DEFAULT_GROUP, GroupStatus()).members if each.name != source.node))
    return sorted(groups - source.groups.keys())


async def report_done(client: Client, node: str | None) -> None:
    """Notifies all reachable members that a backup has completed, so that they can report the age of the last backup.

    The list of members is read from `node` or, by default, from the leader.
    """

    async def notify(member: str) -> None:
        with suppress(QuorateError):
            await client.ask(member, "backup_done", timeout=REPORT_TIMEOUT_S)

    status = await client.status(node)
    await asyncio.gather(*(notify(member.name) for member in status.groups.get(DEFAULT_GROUP, GroupStatus()).members))


async def _choose_source(client: Client) -> str:
    """Returns the name of a reachable follower that has caught up, or the name of the leader if there is no such follower.

    Followers are preferred in order to keep the load off the leader.
    """
    leading: NodeStatus = await client.status()
    if leading.engine in UNSAFE:
        return leading.node  # The other nodes do not know which entries are committed.
    for member in leading.groups[DEFAULT_GROUP].members if DEFAULT_GROUP in leading.groups else ():
        if member.name != leading.node and member.caught_up:
            try:
                status = await client.status(member.name, timeout=PROBE_TIMEOUT_S)
            except QuorateError:
                continue
            if not any(group.has_diverged for group in status.groups.values()):
                return status.node
    return leading.node


async def _freeze(client: Client, node: str, group: str, timeout: float) -> tuple[GroupHeader, bool]:
    """Freezes the group's state on the node, so that the state can be read in chunks. Also returns whether the node omits secrets.

    A leader must confirm that the state is current. The request is retried for up to `timeout` seconds until a leader does so.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while True:
        try:
            return _header(group, await client.ask(node, "backup", group, timeout=max(timeout, FREEZE_TIMEOUT_S), keep_connection=True))
        except (NotLeader, Uncertain) as error:  # Uncertain means that the node's read barrier timed out, which has no side effects.
            if loop.time() >= deadline:
                raise Unavailable(
                    f"timed out after {timeout:g} s waiting for a leader of group {group} to confirm that {node} is up to date: {error}"
                ) from error
        await asyncio.sleep(ELECTION_RETRY_S)


def _header(group: str, frozen: object) -> tuple[GroupHeader, bool]:
    match frozen:
        case {"machine": str(machine), "index": int(index), "term": int(term), **rest}:
            return GroupHeader(group, machine, index, term), bool(rest.get("omits_secrets"))
        case _:
            raise ProtocolError(
                f"the node sent an invalid response when the backup of group {group} started: expected a backup header, got {frozen!r:.200}"
            )
