"""`quorate upgrade`: shows the progress of a rolling upgrade and finishes it."""

from collections.abc import Mapping
from typing import NamedTuple
lazy import asyncio
lazy from importlib.metadata import version

import typer

from quorate.cli import output
from quorate.cli.exits import HintedError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.cluster.founding import founding_problem
from quorate.cluster.replicated_log import DEFAULT_GROUP, OLDEST_PROTOCOL_VERSION, OLDEST_RELEASE
from quorate.errors import ChangeRefused, Unavailable
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.status import NodeIdentity
lazy from quorate.cluster.peers.hello import PROTOCOL_VERSION

IDENTITY_TIMEOUT_S = 2.0
"""How long to wait for each member to report which release it runs."""
COLUMNS = (Column("MEMBER"), Column("RELEASE"), Column("PROTOCOL", number=True), Column("STATE"))
FINISHED = "The upgrade is finished: no node can be downgraded to the older release."
SILENT, OLDER, NEWER, DONE = "no answer", "older release", "may go back", "finished"
TOO_OLD, AHEAD = "too old to roll", "newer than this command"

HELP = """Upgrade a cluster while it keeps serving requests.

Restart the nodes one at a time with the new release, and then finish the upgrade. Until then, any node can be downgraded. If the
releases are too far apart, all nodes must be stopped instead. `quorate upgrade status` shows which procedure applies.

Examples:

- `quorate upgrade status`
- `quorate upgrade finish`
"""
upgrade_app = typer.Typer(no_args_is_help=True, help=HELP, rich_markup_mode="markdown")


class Advice(NamedTuple):
    """The operator's next step in an upgrade. The advice consists of a machine-readable keyword, the affected members and a human-readable
    explanation.
    """

    step: str
    members: list[str]
    text: str


@upgrade_app.command("status")
@common_options()
def status(invocation: Invocation) -> None:
    """Show which release each member runs, and the next step of the upgrade.

    Example:

    - `quorate upgrade status`
    """
    members = invocation.with_client(_identities)
    states = {name: _state(identity) for name, identity in members.items()}
    advice = advise(members)
    if invocation.json:
        rows: list[Json] = [
            {
                "name": name,
                "release": identity.version if identity else None,
                "protocol": identity.protocol if identity else None,
                "state": states[name],
            }
            for name, identity in members.items()
        ]
        is_finished = DONE in states.values() and AHEAD not in states.values()
        step: dict[str, Json] = {"next": advice.step, "next_members": [*advice.members], "advice": advice.text}
        output.document({"finished": is_finished, "can_finish": set(states.values()) == {NEWER}, **step, "members": rows})
        return
    output.table(
        COLUMNS,
        [
            [name, *((identity.version, str(identity.protocol)) if identity else ("", "")), states[name]]
            for name, identity in members.items()
        ],
    )
    output.line(advice.text)


def advise(members: Mapping[str, NodeIdentity | None]) -> Advice:
    """Returns the next step in upgrading the cluster to the release of this CLI. In `members`, an unresponsive member maps to None."""

    def named(*states: str) -> list[str]:
        return [name for name, identity in members.items() if _state(identity) in states]

    def advice(step: str, names: list[str], text: str) -> Advice:
        return Advice(step, names, text.replace("NAMES", ", ".join(names)))

    if names := named(AHEAD):
        return advice("use_newer_command", names, "A newer release is running on NAMES. Run `quorate upgrade status` from that release.")
    if named(DONE) and (names := named(OLDER, TOO_OLD)):
        return advice(
            "install", names, "The upgrade is finished, so the cluster rejects NAMES. Install this release on those nodes and restart them."
        )
    if too_old := named(TOO_OLD):
        text = (
            f"Not finished. The release on {', '.join(too_old)} does not allow a rolling upgrade. Upgrade to {OLDEST_RELEASE} "
            "first, or stop all nodes and copy their data directories in case you need to roll back. Then install this release on "
            "all nodes, start them, and run `quorate upgrade finish`."
        )
        return Advice("stop_all", list(members), text)
    if names := named(SILENT):
        start = f"{FINISHED} Start NAMES with this release" if named(DONE) else "Not finished. Start NAMES with this release"
        return advice("start", names, f"{start}, or use `quorate member remove`, before you restart any other node.")
    if names := named(OLDER):
        return advice("roll", names, "Not finished. Start NAMES with this release, one node at a time. Then run `quorate upgrade finish`.")
    release = version("quorate")
    if names := [name for name, identity in members.items() if identity and identity.version != release]:
        then = "No `quorate upgrade finish` is needed" if named(DONE) else "Then run `quorate upgrade finish`"
        text = (
            f"The release on NAMES is compatible with this release, {release}. To switch to {release}, restart one node at a time. {then}."
        )
        return advice("roll", names, text)
    if named(DONE):
        return Advice("none", [], FINISHED)
    return Advice(
        "finish", [], "Not finished. All members run this release. After `quorate upgrade finish`, they can no longer be downgraded."
    )


@upgrade_app.command("finish")
@common_options(timeout=30.0)
def finish(invocation: Invocation) -> None:
    """Finish the upgrade, so that the cluster can use formats that only this release can read. This cannot be undone.

    The command is refused (exit code 5) unless every member is up and runs this release. If the upgrade is already finished, nothing
    changes.

    Example:

    - `quorate upgrade finish`
    """

    async def work(client: Client) -> None:
        # The leader performs the same check, but not if the leader itself runs the older release.
        members = await _identities(client)
        if any(_state(identity) in (TOO_OLD, AHEAD) for identity in members.values()):
            raise ChangeRefused(advise(members).text)
        if older := [name for name, identity in members.items() if _state(identity) == OLDER]:
            raise ChangeRefused(f"an older release is still running on {', '.join(older)}; upgrade every member to this release first")
        # Earlier releases let a cluster outgrow its founders.
        for name in (name for name, identity in members.items() if _state(identity) == NEWER):
            if problem := founding_problem(name, (await client.status(name)).founder_count, len(members)):
                raise ChangeRefused(f"cannot finish the upgrade: {problem}")
        await client.group(DEFAULT_GROUP).call("finish_upgrade")

    try:
        invocation.with_client(work)
    except HintedError as hinted:
        if not isinstance(hinted.error, ChangeRefused):
            raise
        raise HintedError(hinted.error, "`quorate upgrade status` shows each member's release and the next step") from None
    invocation.report({"finished": True}, FINISHED)


async def _identities(client: Client) -> dict[str, NodeIdentity | None]:
    """Returns the identity of each member, or None for a member that does not respond. Works even if the cluster has no leader."""

    async def ask(name: str) -> NodeIdentity | None:
        try:
            return await client.identity(name, timeout=IDENTITY_TIMEOUT_S)
        except Unavailable:
            return None

    asked = await client.group(DEFAULT_GROUP).status()
    group = asked.groups.get(DEFAULT_GROUP)
    if group is None or not group.members:
        raise Unavailable(f"{asked.node} is not part of a cluster: {asked.ready_detail}")
    names = [member.name for member in group.members]
    return dict(zip(names, await asyncio.gather(*map(ask, names))))


def _state(identity: NodeIdentity | None) -> str:
    if identity is None:
        return SILENT
    if identity.protocol < OLDEST_PROTOCOL_VERSION:
        return TOO_OLD
    if identity.protocol > PROTOCOL_VERSION:
        return AHEAD
    if identity.protocol < PROTOCOL_VERSION:
        return OLDER
    return DONE if identity.upgrade_finished else NEWER


def add_to(app: typer.Typer) -> None:
    app.add_typer(upgrade_app, name="upgrade", rich_help_panel="Cluster")
