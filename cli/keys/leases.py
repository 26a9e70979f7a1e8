"""`quorate lease`: manages leases. The keys attached to a lease are deleted when the lease expires."""

from contextlib import suppress
from typing import Annotated
lazy import asyncio

import typer

from quorate.cli import output
from quorate.cli.exits import require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json, json_bytes
from quorate.clock import monotonic
from quorate.text import counted, visible
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.kv_api.results import LeaseInfo
lazy from quorate.errors import LeaseNotFound

KEEP_ALIVES_PER_TTL = 3
"""The number of keep-alives sent per TTL. With three, the lease tolerates the loss of two keep-alives."""
LISTED_MAX = 1_000
"""The maximum number of leases that `quorate lease list` looks up and shows."""

LEASE_HELP = """Manage leases. The keys attached to a lease are deleted unless the lease is kept alive.

Examples:

- `quorate put --lease $(quorate lease grant 30) worker/7 ready`
- `quorate lease list --keys`
"""
lease_app = typer.Typer(no_args_is_help=True, help=LEASE_HELP, rich_markup_mode="markdown")
IdArgument = Annotated[int, typer.Argument(metavar="ID", min=1, show_default=False)]


@lease_app.command("grant")
@common_options()
def grant(
    invocation: Invocation,
    ttl: Annotated[
        float,
        typer.Argument(metavar="SECONDS", min=0.1, show_default=False, help="How long the lease lasts without a keep-alive (its TTL)."),
    ],
) -> None:
    """Create a lease and print its id.

    Example:

    - `quorate put --lease $(quorate lease grant 30) worker/7 ready`
    """

    async def work(client: Client) -> tuple[int, int]:
        lease = await client.lease(ttl=ttl)
        return lease.id, lease.ttl_ms

    id, ttl_ms = invocation.with_client(work)
    invocation.report({"id": id, "ttl_ms": ttl_ms}, str(id))


@lease_app.command("keep-alive")
@common_options()
def keep_alive(
    invocation: Invocation,
    id: IdArgument,
    once: Annotated[bool, typer.Option("--once", help="Renew the lease once and exit.")] = False,
) -> None:
    """Keep a lease alive until Ctrl-C, or renew it once.

    Exits with code 1 if the lease has expired or was revoked.

    Examples:

    - `quorate lease keep-alive 1234`
    - `quorate lease keep-alive 1234 --once`
    """

    async def work(client: Client) -> None:
        ttl_ms = (await client.lease_info(id)).ttl_ms
        while True:
            began = monotonic()
            left_ms = await client.keep_alive(id)
            invocation.report({"id": id, "left_ms": left_ms}, f"lease {id} is valid for another {left_ms / 1000:g} s")
            if once:
                return
            await asyncio.sleep(max(0.0, ttl_ms / 1000 / KEEP_ALIVES_PER_TTL - (monotonic() - began)))

    # Ctrl-C is the normal way to exit.
    with suppress(KeyboardInterrupt):
        invocation.with_client(work)


@lease_app.command("revoke")
@common_options()
def revoke(invocation: Invocation, id: IdArgument) -> None:
    """Revoke a lease and delete its keys.

    Exits with code 1 if the lease does not exist.

    Example:

    - `quorate lease revoke 1234`
    """
    result = invocation.with_client(lambda client: client.revoke_lease(id))
    invocation.report(
        {"id": id, "deleted": result.deleted, "revision": result.revision}, f"lease {id} revoked, {counted(result.deleted, 'key')} deleted"
    )


@lease_app.command("list")
@common_options()
def list_leases(
    invocation: Invocation,
    keys: Annotated[bool, typer.Option("--keys", "-k", help="Show the keys attached to each lease.")] = False,
) -> None:
    """Show the active leases with their TTLs and keys. The exit code is 4 if there are more than the 1,000 that are shown.

    Example:

    - `quorate lease list --keys`
    """

    async def work(client: Client) -> tuple[list[LeaseInfo], bool]:
        listed = await client.leases()
        found = []
        for id in listed.ids[:LISTED_MAX]:
            try:
                found.append(await client.lease_info(id, keys=keys))
            except LeaseNotFound:
                continue  # The lease expired or was revoked between the two requests.
        return found, listed.more or len(listed.ids) > LISTED_MAX

    found, more = invocation.with_client(work)
    if invocation.json:
        output.document([_lease_json(lease, keys=keys) for lease in found])
    else:
        _show_leases(found, keys=keys)
    omissions = [f"only the first {len(found):,} leases are shown"] if more else []
    require_complete(omissions, "`quorate range --json` shows the lease of each key", has_acted=True)


def _show_leases(found: list[LeaseInfo], *, keys: bool) -> None:
    if not found:
        output.line("no leases")
        return
    columns = [Column("LEASE", number=True), Column("TTL", number=True), Column("KEYS", number=not keys)]
    rows = [
        [str(lease.id), f"{lease.ttl_ms / 1000:g} s", " ".join(map(visible, lease.keys)) if keys else str(lease.key_count)]
        for lease in found
    ]
    output.table(columns, rows)


def _lease_json(lease: LeaseInfo, *, keys: bool) -> dict[str, Json]:
    shown: dict[str, Json] = {"id": lease.id, "ttl_ms": lease.ttl_ms, "key_count": lease.key_count}
    if keys:
        shown["keys"] = [json_bytes("key", key) for key in lease.keys]
    return shown


def add_to(app: typer.Typer) -> None:
    app.add_typer(lease_app, name="lease", rich_help_panel="Keys")
