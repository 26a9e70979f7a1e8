"""`quorate member`: shows and changes the members of the cluster."""

from collections.abc import Iterator
from itertools import chain, repeat
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.cluster.every_group import in_every_group, replace_everywhere
from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.cluster.replicated_log import DEFAULT_GROUP
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.status import MemberStatus, NodeStatus
lazy from quorate.protocols.core import ForcePrimary, Member

CHANGE_TIMEOUT_S = 30.0
"""The default timeout of a membership change. It allows time for a majority to commit the change."""
COLUMNS = (
    Column("MEMBER"),
    Column("NUMBER", number=True),
    Column("ROLE"),
    Column("STATE"),
    Column("MATCH", number=True),
    Column("CLIENT"),
    Column("PEER"),
    Column("STORAGE"),
)
STORAGE_SHOWN = 8
"""The number of characters of a storage ID that the table shows. This prefix is enough to distinguish disks. --json prints the full ID."""

MEMBER_HELP = """Show and change the members of the cluster.

Examples:

- `quorate member list`
- `quorate member add n4 --client 10.0.0.4:7001`
- `quorate member replace n2`

If the cluster has several groups, a change is applied to each of them, with the default group last. To change only one group, use
`quorate --group NAME member ...`.
"""
member_app = typer.Typer(no_args_is_help=True, help=MEMBER_HELP, rich_markup_mode="markdown")
NameArgument = Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The name of the node, as set in its configuration.")]
ForceOption = Annotated[bool, typer.Option("--force", help="Skip the checks that the change is safe.")]


def _force_by_group(force: bool) -> Iterator[bool]:
    """Yields the `force` argument for each group. Only the first is checked, so that a refusal never leaves a change half done."""
    return chain([force], repeat(True))


@member_app.command("list")
@common_options()
def list_members(invocation: Invocation) -> None:
    """Show the members and their replication progress, as seen by the leader.

    MATCH is the index of the last log entry that is known to be on the member's disk. A `silent` member has not responded for an election
    timeout.

    Example:

    - `quorate member list`
    """

    async def work(client: Client) -> tuple[tuple[MemberStatus, ...], NodeStatus]:
        return await client.members(), await client.status()

    members, status = invocation.with_client(work)
    group = status.groups.get(invocation.group or DEFAULT_GROUP)
    leader = group.leader if group else ""
    if invocation.json:
        output.document([_member_json(member, leads=member.name == leader) for member in members])
        return
    # The leader tracks the match index only for the other members. Its own position is its last durable index.
    match = {member.name: member.match for member in members} | ({leader: group.durable} if group and status.node == leader else {})
    rows = [
        [
            member.name,
            str(member.number),
            _role(member),
            "leads" if member.name == leader else _state(member),
            "" if match[member.name] is None else str(match[member.name]),
            member.client_address,
            member.peer_address,
            member.storage[:STORAGE_SHOWN],
        ]
        for member in members
    ]
    output.table(COLUMNS, rows)


def _role(member: MemberStatus) -> str:
    if member.voter:
        return "voter"
    return "learner, promotion pending" if member.promote else "learner"


def _state(member: MemberStatus) -> str:
    return "silent" if member.active is False else member.state or ""


def _member_json(member: MemberStatus, *, leads: bool) -> dict[str, Json]:
    return {
        "name": member.name,
        "number": member.number,
        "voter": member.voter,
        "promote": member.promote,
        "leads": leads,
        "storage": member.storage,
        "peer_address": member.peer_address,
        "client_address": member.client_address,
        "match": member.match,
        "state": member.state,
        "active": member.active,
    }


@member_app.command("add")
@common_options(timeout=CHANGE_TIMEOUT_S)
def add(
    invocation: Invocation,
    name: NameArgument,
    client: Annotated[
        str | None,
        typer.Option(
            "--client",
            metavar="HOST:PORT",
            help="The client address of the new node. Not needed for a node of a local or Compose cluster.",
            show_default=False,
        ),
    ] = None,
    learner: Annotated[
        bool, typer.Option("--learner", help="Keep the node as a learner, which replicates all data but does not vote.")
    ] = False,
    force: ForceOption = False,
) -> None:
    """Add a running node to the cluster.

    First start the node with `join = true` in its configuration and a name that no member uses. This command queries the node for its peer
    address and storage id. The node then replicates all data and becomes a voter once it has caught up. `quorate member list` shows its
    progress. For a local cluster, `quorate start --new` performs all of these steps.

    Before a cluster reaches twice its initial size, its initial members need `join = true` too. Otherwise they would create a second
    cluster if they lost their disks.

    Examples:

    - `quorate member add n4 --client 10.0.0.4:7001`
    - `quorate member add n4 --client 10.0.0.4:7001 --learner`
    """
    address = client or invocation.local_address(name)
    if not address:
        raise UsageError(f"the client address of {name} is required: run `quorate member add {name} --client HOST:PORT`")
    added = join(invocation, name=name, client=address, promote=not learner, force=force)
    invocation.record_removed(name, removed=False)
    _show_added(added, invocation)


def join(invocation: Invocation, *, name: str, client: str, promote: bool, force: bool = False) -> Member:
    """Queries the new node for its identity, and adds the node to the cluster with the next unused numeric member ID."""

    async def work(cluster: Client) -> Member:
        identity, forced = await cluster.identity(client), _force_by_group(force)
        if identity.node != name:
            raise UsageError(f"the node at {client} is named {identity.node!r}, not {name!r}")

        async def change(group: Client) -> Member:
            return await group.add_member(
                name,
                storage=identity.storage,
                peer_address=identity.peer_address,
                client_address=identity.client_address or client,
                promote=promote,
                force=next(forced),
            )

        async def is_done(group: Client) -> bool:
            return any(member.name == name and member.storage == identity.storage for member in await group.members())

        return await in_every_group(cluster, invocation.group, change, is_done)

    return invocation.with_client(work)


def added_json(member: Member) -> dict[str, Json]:
    return {"name": member.name, "number": member.number, "storage": member.storage, "promote": member.promote}


def _show_added(member: Member, invocation: Invocation) -> None:
    if invocation.json:
        output.document(added_json(member))
    elif member.promote:
        output.line(
            invocation.addressed(f"{member.name} is a member and will vote as soon as it has caught up (see `quorate member list`).")
        )
    else:
        output.line(invocation.addressed(f"{member.name} is a learner. Run `quorate member promote {member.name}` to make it a voter."))


@member_app.command("promote")
@common_options(timeout=CHANGE_TIMEOUT_S)
def promote(invocation: Invocation, name: NameArgument, force: ForceOption = False) -> None:
    """Promote a learner to a voter.

    The promotion is refused until the learner has caught up.

    Example:

    - `quorate member promote n4`
    """

    async def work(client: Client) -> None:
        forced = _force_by_group(force)
        await in_every_group(client, invocation.group, lambda group: group.promote_member(name, force=next(forced)), is_done)

    async def is_done(group: Client) -> bool:
        return any(member.name == name and member.voter for member in await group.members())

    invocation.with_client(work)
    invocation.report({"name": name, "voter": True}, f"{name} is now a voter.")


@member_app.command("promote-by-hand")
@common_options(timeout=10.0)
def promote_by_hand(
    invocation: Invocation,
    name: Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The replica's name.")],
    lose_writes: Annotated[bool, typer.Option("--lose-writes", help="Confirm that acknowledged writes may be lost. Required.")] = False,
) -> None:
    """DANGER: force a replica to become the primary, even if writes are lost. Only for `--engine logship`.

    Acknowledged writes that were not shipped to this node are PERMANENTLY LOST, because the former primary also discards them when it
    returns. Make sure that the primary is really down. A primary that is only partitioned keeps acknowledging writes that will be lost, and
    serves stale reads (split brain), until it learns of the new primary. If there are several replicas, choose the one with the highest
    COMMIT in `quorate status`.

    If the primary is healthy, use `quorate leader transfer` instead, which loses no writes.

    Example:

    - `quorate member promote-by-hand n2 --lose-writes`
    """
    if not lose_writes:
        raise UsageError(
            "promote-by-hand loses every acknowledged write that this node has not received; if the primary is healthy, use "
            "`quorate leader transfer`; otherwise confirm with --lose-writes"
        )
    invocation.with_client(lambda client: client.reconfigure(ForcePrimary(name), timeout=invocation.timeout))
    invocation.report(
        {"name": name, "primary": True},
        f"{name} is now the primary. Writes that it had not received are lost. If the former primary returns, it discards them "
        "and becomes a replica.",
    )


@member_app.command("remove")
@common_options(timeout=CHANGE_TIMEOUT_S)
def remove(invocation: Invocation, name: NameArgument, force: ForceOption = False) -> None:
    """Remove a node from the cluster.

    The node's process keeps running until you stop it.

    Example:

    - `quorate member remove n4`
    """

    async def work(client: Client) -> None:
        forced = _force_by_group(force)
        await in_every_group(client, invocation.group, lambda group: group.remove_member(name, force=next(forced)), is_done)

    async def is_done(group: Client) -> bool:
        return all(member.name != name for member in await group.members())

    invocation.with_client(work)
    invocation.record_removed(name, removed=True)
    invocation.report(
        {"name": name, "removed": True},
        invocation.addressed(f"{name} is no longer a member; stop its process. To add a new node, run `quorate member add`."),
    )


@member_app.command("move")
@common_options(timeout=CHANGE_TIMEOUT_S)
def move(
    invocation: Invocation,
    name: NameArgument,
    peer: Annotated[
        str, typer.Option("--peer", metavar="HOST:PORT", help="The new address for connections from other nodes.", show_default=False)
    ] = "",
    client: Annotated[
        str, typer.Option("--client", metavar="HOST:PORT", help="The new address for connections from clients.", show_default=False)
    ] = "",
) -> None:
    """Update the addresses of a member in all groups.

    This is not needed for a node that restarts at a new address with its disk and can reach the other nodes, because the leader records the
    addresses that it advertises. Use it for a node that does not know where the others are, or before `quorate member replace` for a node
    that has moved and lost its disk.

    Example:

    - `quorate member move n3 --peer 10.0.0.9:7101 --client 10.0.0.9:7001`
    """
    if not peer and not client:
        raise UsageError(f"a new address for {name} is required: specify --peer HOST:PORT, --client HOST:PORT, or both")

    async def work(cluster: Client) -> None:
        await cluster.group(DEFAULT_GROUP).move_member(name, peer_address=peer, client_address=client)
        # The other groups would be updated automatically, but the next command may depend on them.
        for group in map(cluster.group, sorted(set((await cluster.status()).groups) - {DEFAULT_GROUP})):
            if any(member.name == name for member in await group.members()):
                await group.move_member(name, peer_address=peer, client_address=client)

    invocation.with_client(work)
    if invocation.json:
        output.document({"name": name, "peer_address": peer or None, "client_address": client or None})
    else:
        places = " and ".join(f"{address} for {whom}" for address, whom in ((peer, "peers"), (client, "clients")) if address)
        output.line(
            f"{name} is recorded at {places}. Update its configuration to match, or the addresses that it advertises will be "
            "recorded again."
        )


@member_app.command("replace")
@common_options(timeout=CHANGE_TIMEOUT_S)
def replace(invocation: Invocation, name: NameArgument) -> None:
    """Replace a member whose disk was lost.

    A node with an empty disk must not vote under its old identity. First start the node with the empty disk. This command then removes it
    and adds it again as a learner. A former voter is promoted once it has caught up. If its address has changed too, run
    `quorate member move` first.

    Example:

    - `quorate member replace n2`
    """

    only = invocation.group
    added = invocation.with_client(lambda client: replace_everywhere(client, only, name, invocation.timeout))
    invocation.record_removed(name, removed=False)
    _show_added(added, invocation)


def add_to(app: typer.Typer) -> None:
    app.add_typer(member_app, name="member", rich_help_panel="Cluster")
