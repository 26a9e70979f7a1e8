"""`quorate gossip`: lists the members of a gossip cluster, as one member sees them."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated
lazy import asyncio
lazy from random import Random

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.options import JsonOption
from quorate.cli.output import Column, Json
from quorate.inputs.addresses import address
from quorate.inputs.values import split_list
from quorate.text import counted, visible
lazy from quorate.cluster.wire.tcp import join_address
lazy from quorate.primitives.gossip.inspector import GossipInspector
lazy from quorate.protocols.gossip import Claim, Event
lazy from quorate.protocols.gossip.membership import Membership

REFRESH_S = 1.0
"""The interval at which the display is refreshed. It equals the interval at which gossip members probe each other."""
COLUMNS = (Column("NAME"), Column("ADDRESS"), Column("STATE"), Column("TAGS"))
STYLES = {"alive": "", "suspect": "yellow", "dead": "red", "left": "dim"}


def gossip(
    join: Annotated[
        list[str],
        typer.Option(
            "--join",
            "-j",
            metavar="HOST:PORT",
            show_default=False,
            help="The address of a member to query. May be repeated, in which case at least one of the members must respond.",
        ),
    ],
    key_file: Annotated[Path | None, typer.Option("--key-file", metavar="FILE", help="The file with the members' encryption keys.")] = None,
    json: JsonOption = False,
) -> None:
    """Show the members of a gossip cluster until Ctrl-C is pressed. If the output is piped, print the list once and exit.

    With --json, print one line for each current member, and then one line whenever a member joins, leaves, fails or changes. This command
    only queries a member and does not join the cluster.

    Examples:

    - `quorate gossip --join 10.0.0.5:7946`
    - `quorate gossip --join 10.0.0.5:7946 --json | jq .event`
    """
    try:
        join = [join_address(*address(each)) for given in join for each in split_list(given) or [given]]
    except ValueError as error:
        raise UsageError(f"--join: {error}") from None

    async def work() -> None:
        inspector = GossipInspector(join, key_file=key_file)
        try:
            if json:
                await _print_events(inspector)
            elif sys.stdout.isatty():
                await _watch(inspector)
            else:
                output.table(COLUMNS, _rows(await inspector.query()))
        finally:
            inspector.close()

    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
        asyncio.run(work())


async def _watch(inspector: GossipInspector) -> None:
    def shown(claims: Sequence[Claim]) -> output.LiveView:
        rows = _rows(claims)
        count = sum(claim.is_live for claim in claims)
        heading = output.styled(f"{counted(count, 'member')}, as seen by {inspector.responder}; press Ctrl-C to exit")
        return heading, output.rich_table(COLUMNS, rows, [STYLES[row[2]] for row in rows])

    with output.live() as update:
        while True:
            update(shown(await inspector.query()))
            await asyncio.sleep(REFRESH_S)


async def _print_events(inspector: GossipInspector) -> None:
    seen = Membership("", "", rng=Random())
    while True:
        for claim in await inspector.query():
            seen.on_claim(claim)
        for event in seen.take_events():
            output.document(_event_json(event))
        await asyncio.sleep(REFRESH_S)


def _rows(claims: Sequence[Claim]) -> list[list[str]]:
    return [
        [
            visible(claim.name),
            claim.address,
            claim.status.name.lower(),
            " ".join(visible(f"{name}={value}") for name, value in claim.tags),
        ]
        for claim in sorted(claims, key=lambda claim: claim.name)
    ]


def _event_json(event: Event) -> dict[str, Json]:
    return {
        "event": type(event).__name__.removeprefix("Peer").lower(),
        "name": event.peer.name,
        "address": event.peer.address,
        "tags": dict(event.peer.tags),
    }


def add_to(app: typer.Typer) -> None:
    app.command("gossip", rich_help_panel="Discovery and limits")(gossip)
