"""`quorate member`: shows and changes the members of the cluster."""

from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.cluster.every_group import in_every_group, replace_everywhere
from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.cluster.replicated_log import DEFAULT_GROUP

if TYPE_CHECKING:
    from quorate.cluster.client import Client
    from quorate.cluster.client.status import MemberStatus, NodeStatus
    from quorate.protocols.core import Member

CHANGE_S = 30.0
"""A membership change waits for a majority."""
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
"""Characters of a storage id that distinguish disks; --json has all."""

MEMBER_HELP = """Show and change who belongs to the cluster.

Examples:

- `quorate member list`
- `quorate member add n4 --client 10.0.0.4:7001`
- `quorate member replace n2`

Where there are several groups a change is made in each of them, the default one last; `quorate --group NAME member ...` means one.
"""
member_app = typer.Typer(no_args_is_help=True, help=MEMBER_HELP, rich_markup_mode="markdown")
NameArgument = Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The node's name in its configuration.")]


@member_app.command("list")
@common_options()
def list_members(invocation: Invocation) -> None:
    """Show the members and how far each is, as the leader knows them.

    MATCH is the last entry of the log that is known to be on the member's disk; a silent member has not answered for an election timeout.

    Example:

    - `quorate member list`
    """

    async def work(client: "Client") -> "tuple[tuple[MemberStatus, ...], NodeStatus]":
        return await client.members(), await client.status()

    members, status = invocation.with_client(work)
    group = status.groups.get(invocation.group or DEFAULT_GROUP)
    leader = group.leader if group else ""
    if invocation.json:
        output.document([_member_json(member, leads=member.name == leader) for member in members])
        return
    # A leader tracks the others; its own position is what is durable on its disk.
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


def _role(member: "MemberStatus") -> str:
    if member.voter:
        return "voter"
    return "learner, to vote" if member.promote else "learner"


def _state(member: "MemberStatus") -> str:
    return "silent" if member.active is False else member.state or ""


def _member_json(member: "MemberStatus", *, leads: bool) -> dict[str, Json]:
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
@common_options(timeout=CHANGE_S)
def add(
    invocation: Invocation,
    name: NameArgument,
    client: Annotated[
        str | None,
        typer.Option(
            "--client",
            metavar="HOST:PORT",
            help="Client address of the new node. Not needed for a node of the local cluster.",
            show_default=False,
        ),
    ] = None,
    learner: Annotated[bool, typer.Option("--learner", help="It stays one: it receives everything and does not vote.")] = False,
) -> None:
    """Add a node that runs already.

    Start it first: with `join = true` in its configuration, under a name that no member has. It is asked for its peer address
    and its disk, receives everything, and votes once it has caught up; `quorate member list` shows how far it is. On this
    machine `quorate start --new` does all of it.

    Examples:

    - `quorate member add n4 --client 10.0.0.4:7001`
    - `quorate member add n4 --client 10.0.0.4:7001 --learner`
    """
    address = client or invocation.local_address(name)
    if not address:
        raise UsageError(f"where does {name} run? give its client address: `quorate member add {name} --client HOST:PORT`")
    added = join(invocation, name=name, client=address, promote=not learner)
    invocation.record_removed(name, removed=False)
    _show_added(added, json=invocation.json)


def join(
    invocation: Invocation,
    *,
    name: str,
    client: str,
    promote: bool,
) -> "Member":
    """Ask the new node for its identity, and add it under the next free number."""

    async def work(cluster: "Client") -> "Member":
        identity = await cluster.identity(client)
        if identity.node != name:
            raise UsageError(f"the node at {client} calls itself {identity.node!r}, not {name!r}")

        async def change(group: "Client") -> "Member":
            return await group.add_member(
                name,
                storage=identity.storage,
                peer_address=identity.peer_address,
                client_address=identity.client_address or client,
                promote=promote,
            )

        async def is_done(group: "Client") -> bool:
            return any(member.name == name and member.storage == identity.storage for member in await group.members())

        return await in_every_group(cluster, invocation.group, change, is_done)

    return invocation.with_client(work)


def added_json(member: "Member") -> dict[str, Json]:
    return {"name": member.name, "number": member.number, "storage": member.storage, "promote": member.promote}


def _show_added(member: "Member", *, json: bool) -> None:
    if json:
        output.document(added_json(member))
    elif member.promote:
        output.line(f"{member.name} is a member; it votes as soon as it has caught up (`quorate member list`).")
    else:
        output.line(f"{member.name} is a learner; `quorate member promote {member.name}` lets it vote.")


@member_app.command("promote")
@common_options(timeout=CHANGE_S)
def promote(invocation: Invocation, name: NameArgument) -> None:
    """Let a learner vote.

    Refused while it has not caught up.

    Example:

    - `quorate member promote n4`
    """

    async def work(client: "Client") -> None:
        await in_every_group(client, invocation.group, lambda group: group.promote_member(name), is_done)

    async def is_done(group: "Client") -> bool:
        return any(member.name == name and member.voter for member in await group.members())

    invocation.with_client(work)
    invocation.report({"name": name, "voter": True}, f"{name} votes now.")


@member_app.command("promote-by-hand")
@common_options(timeout=10.0)
def promote_by_hand(
    invocation: Invocation,
    name: Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The replica's name.")],
    lose_writes: Annotated[bool, typer.Option("--lose-writes", help="Needed: you know that acknowledged writes may be lost.")] = False,
) -> None:
    """DANGER: make a replica the primary, whatever that loses. Only for `--engine logship`.

    Acknowledged writes that were not shipped to this node are LOST, for good: the former primary drops them too when it comes back. Make
    sure that it is dead: one that lives and is only cut off goes on, acknowledges writes that will be lost, and answers stale reads
    (split brain) until it hears of the new primary. Of several replicas take the one with the highest COMMIT in `quorate status`.

    If the primary is well, hand over in good order, which loses nothing: `quorate leader transfer`.

    Example:

    - `quorate member promote-by-hand n2 --lose-writes`
    """
    if not lose_writes:
        raise UsageError(
            "promote-by-hand loses every acknowledged write that this node has not; if the primary is well, use `quorate leader transfer`; "
            "else confirm with --lose-writes"
        )
    from quorate.protocols.core import ForcePrimary

    invocation.with_client(lambda client: client.reconfigure(ForcePrimary(name), timeout=invocation.timeout))
    invocation.report(
        {"name": name, "primary": True},
        f"{name} is the primary now. What it had not is lost; a former primary that comes back drops it and follows.",
    )


@member_app.command("remove")
@common_options(timeout=CHANGE_S)
def remove(invocation: Invocation, name: NameArgument) -> None:
    """Take a node out of the cluster.

    Its process goes on until it is stopped.

    Example:

    - `quorate member remove n4`
    """

    async def work(client: "Client") -> None:
        await in_every_group(client, invocation.group, lambda group: group.remove_member(name), is_done)

    async def is_done(group: "Client") -> bool:
        return all(member.name != name for member in await group.members())

    invocation.with_client(work)
    invocation.record_removed(name, removed=True)
    invocation.report(
        {"name": name, "removed": True}, f"{name} is no member any more; stop its process. A new node joins with `quorate member add`."
    )


@member_app.command("move")
@common_options(timeout=CHANGE_S)
def move(
    invocation: Invocation,
    name: NameArgument,
    peer: Annotated[str, typer.Option("--peer", metavar="HOST:PORT", help="Where the other nodes reach it.", show_default=False)] = "",
    client: Annotated[str, typer.Option("--client", metavar="HOST:PORT", help="Where clients reach it.", show_default=False)] = "",
) -> None:
    """Record other addresses for a member, in all groups.

    Not needed for a node that starts elsewhere with its disk and reaches the others: the leader records what it advertises.
    It is for one that does not know where they are, and for one that moved and lost its disk, before `quorate member replace`.

    Example:

    - `quorate member move n3 --peer 10.0.0.9:7101 --client 10.0.0.9:7001`
    """
    if not peer and not client:
        raise UsageError(f"where is {name} now? give --peer HOST:PORT, --client HOST:PORT, or both")

    async def work(cluster: "Client") -> None:
        await cluster.group(DEFAULT_GROUP).move_member(name, peer_address=peer, client_address=client)
        # The others would follow by themselves, but the next command may rely on them.
        for group in map(cluster.group, sorted(set((await cluster.status()).groups) - {DEFAULT_GROUP})):
            if any(member.name == name for member in await group.members()):
                await group.move_member(name, peer_address=peer, client_address=client)

    invocation.with_client(work)
    if invocation.json:
        output.document({"name": name, "peer_address": peer or None, "client_address": client or None})
    else:
        places = " and ".join(f"{address} for {whom}" for address, whom in ((peer, "peers"), (client, "clients")) if address)
        output.line(f"{name} is recorded at {places}. Its own settings must say the same: a running node's addresses are recorded again.")


@member_app.command("replace")
@common_options(timeout=CHANGE_S)
def replace(invocation: Invocation, name: NameArgument) -> None:
    """Bring back a node whose disk was lost.

    With its empty disk it must not vote under its old name. Start the node with the empty disk first. It is taken out, added
    as a learner, and votes once it has caught up.

    Example:

    - `quorate member replace n2`
    """

    only = invocation.group
    added = invocation.with_client(lambda client: replace_everywhere(client, only, name, invocation.timeout))
    invocation.record_removed(name, removed=False)
    _show_added(added, json=invocation.json)


def add_to(app: typer.Typer) -> None:
    app.add_typer(member_app, name="member", rich_help_panel="The cluster")
