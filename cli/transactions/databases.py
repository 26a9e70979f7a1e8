"""`quorate transactions doctor`, `work`, `explain` and `outbox`: the commands that connect directly to databases.

A database URL may contain a password, and every user of a machine can read command lines. The URL is therefore read from an environment
variable or a file.
"""

from contextlib import suppress
from enum import StrEnum
from importlib import import_module
from typing import Annotated
lazy import asyncio
lazy import logging

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column
from quorate.cli.url_sources import SOURCES, read_source, read_url
from quorate.cluster.node.process.hangup import surviving_hangup
from quorate.text import counted
lazy from quorate.cli.transactions.listing import printable, show_outboxes
lazy from quorate.cluster.client import Client
lazy from quorate.errors import BadRequest
lazy from quorate.transactions.application.api.coordinator import Coordinator
lazy from quorate.transactions.application.at.explanation import explain_statement
lazy from quorate.transactions.application.doctor import Finding, examine
lazy from quorate.transactions.application.outbox.administration import OutboxAdministration, OutboxStatus
lazy from quorate.transactions.application.sql.connections import Connections
lazy from quorate.transactions.model.administration import Administration

LETTERS_MAX = 500
"""The maximum number of dead letter IDs that one command accepts."""

DatabasesOption = Annotated[
    list[str],
    typer.Option(
        "--database",
        metavar="NAME=env:VARIABLE",
        show_default=False,
        help="A database, given as the name that applications use for it and the source of its URL (`env:VARIABLE` or `file:PATH`). "
        "May be repeated.",
    ),
]


class _Mode(StrEnum):
    XA = "xa"
    AT = "at"
    LOCAL = "local"


@common_options()
def doctor(
    invocation: Invocation,
    databases: DatabasesOption,
    finish_orphans: Annotated[
        bool,
        typer.Option(
            "--finish-orphans",
            help="Finish the orphaned branches whose outcome the coordinator or one of the given databases proves. For the others, print "
            "the SQL that finishes them.",
        ),
    ] = False,
    mode: Annotated[
        _Mode,
        typer.Option(
            "--mode", metavar="MODE", help="The transaction mode that applications use for these databases: `xa`, `at` or `local`."
        ),
    ] = _Mode.XA,
    sagas: Annotated[bool, typer.Option("--sagas", help="Also check the table that the actions of durable sagas need.")] = False,
) -> None:
    """Check that databases are ready for transactions.

    The checks cover settings, privileges, tables, and branches that stay prepared, including orphans, which no process will finish. The
    exit code is 1 if a check fails or such a branch remains.

    Examples:

    - `quorate transactions doctor --database bank=env:BANK`
    - `quorate transactions doctor --database shop=env:SHOP --mode at`
    - `quorate transactions doctor --database bank=file:/run/secrets/bank --finish-orphans`
    """
    import_module("quorate.transactions.application.sql")  # A missing extra is reported without waiting for a cluster.
    addresses = _addresses(invocation, databases)
    if finish_orphans and mode is not _Mode.XA:
        raise UsageError(f"--finish-orphans finishes prepared branches, which --mode {mode} does not have; omit one of these options")

    async def examine_all(client: Client) -> list[Finding]:
        log = Administration(client)
        await log.open()
        findings = []
        for name, address in addresses.items():
            findings += await examine(name, address, log, finish=finish_orphans, mode=mode.value, all_addresses=addresses, has_sagas=sagas)
        return findings

    findings = invocation.with_client(examine_all)
    if invocation.json:
        output.document([finding.as_json() for finding in findings])
    else:
        columns = [Column("DATABASE"), Column("CHECK"), Column(""), Column("FOUND")]
        output.table(columns, [[each.database, each.what, "ok" if each.is_fine else "WRONG", printable(each.detail)] for each in findings])
    if not all(finding.is_fine for finding in findings):
        raise ExitWith(Exit.NO)


@surviving_hangup()
@common_options(json=False)
def work(invocation: Invocation, databases: DatabasesOption) -> None:
    """Commit or roll back unfinished transaction branches in the given databases, until Ctrl-C is pressed.

    Nodes do not store database passwords, so another process must apply the commit and rollback decisions to the databases. An application
    that runs a `Coordinator` does this automatically. Use this command when no such application is running for these databases.

    Examples:

    - `quorate transactions work --database bank=env:BANK`
    - `quorate transactions work --database bank=file:/run/secrets/bank --database shop=env:SHOP`
    """
    import_module("quorate.transactions.application.sql")  # A missing extra is reported without waiting for a cluster.

    addresses = _addresses(invocation, databases)

    async def finish_branches(client: Client) -> None:
        coordinator = Coordinator(client)
        for name, address in addresses.items():
            coordinator.finish_branches_in(name, address)
        async with coordinator:
            output.line(f"finishing branches in {', '.join(addresses)}; press Ctrl-C to stop")
            await asyncio.Event().wait()

    with suppress(KeyboardInterrupt):
        invocation.with_client(finish_branches)


@common_options(endpoints=False, data=False, compose=False, timeout=None)
def explain(
    invocation: Invocation,
    statement: Annotated[
        str, typer.Argument(metavar="STATEMENT", show_default=False, help="The SQL statement. Write parameters as `:name`.")
    ],
    database: Annotated[
        str,
        typer.Option(
            "--database",
            metavar="URL",
            show_default=False,
            help="The database URL. If it contains a password, pass `env:VARIABLE` or `file:PATH` instead.",
        ),
    ],
) -> None:
    """Show what a statement would lock and undo in AT mode, or why it would be refused.

    The statement is not run. The exit code is 2 if it would be refused.

    Examples:

    - `quorate transactions explain "UPDATE item SET n = n - 1 WHERE id = :id" --database sqlite:///shop.db`
    - `quorate transactions explain "DELETE FROM item" --database env:SHOP`
    """
    address = read_url(invocation.environment, database, option="--database", what="the database")
    logging.getLogger("sqlglot").setLevel(logging.ERROR)  # The warnings of sqlglot echo the statement, including any control characters.
    try:
        found = asyncio.run(explain_statement(address, statement))
    except BadRequest as refusal:
        if not invocation.json:
            raise
        output.document({"refused": str(refusal)})
        raise ExitWith(Exit.USAGE) from None
    if invocation.json:
        output.document(found._asdict())
    else:
        for line in found.lines():
            output.line(printable(line))


@common_options(endpoints=False, data=False, compose=False, timeout=None)
def outbox(
    invocation: Invocation,
    databases: DatabasesOption,
    retry: Annotated[
        list[str] | None,
        typer.Option(
            "--retry",
            metavar="ID",
            show_default=False,
            help="Retry the dead letter with this ID. Use `all` to retry every dead letter. May be repeated.",
        ),
    ] = None,
    drop: Annotated[
        list[str] | None,
        typer.Option(
            "--drop",
            metavar="ID",
            show_default=False,
            help="Delete the dead letter with this ID. Use `all` to delete every dead letter. May be repeated.",
        ),
    ] = None,
) -> None:
    """Show the status of outboxes: unpublished messages, the relays that have claimed them, and dead letters with their last error.

    This command connects only to the databases and needs no cluster. The exit code is 1 if an ID, or `all`, matches no dead letter.

    Examples:

    - `quorate transactions outbox --database shop=env:SHOP`
    - `quorate transactions outbox --database shop=env:SHOP --retry 01a2a18a666d4f24d1403599410e95d3`
    """
    addresses = _addresses(invocation, databases)
    if retry and drop:
        raise UsageError("--retry and --drop cannot be used together")
    chosen = retry or drop or []
    if len(chosen) > LETTERS_MAX:
        raise UsageError(f"at most {LETTERS_MAX} dead letters can be specified, got {len(chosen)}; use `all` to select every one")

    matched: set[str] = set()

    async def work_on(name: str, address: str) -> tuple[int, OutboxStatus]:
        connections = Connections(name, address)
        try:
            administration = OutboxAdministration(connections)
            status = await administration.status()
            if not chosen:
                return 0, status
            ids = [] if "all" in chosen else chosen
            matched.update(await administration.existing(ids))
            count = await (administration.retry(ids) if retry else administration.drop(ids))
            return count, await administration.status()
        finally:
            await connections.close()

    async def work_on_all() -> list[tuple[int, OutboxStatus]]:
        return [await work_on(name, address) for name, address in addresses.items()]

    found = asyncio.run(work_on_all())
    count = sum(count for count, _ in found)
    if invocation.json:
        output.document([status.as_json() for _, status in found])
    else:
        if chosen:
            output.line(f"{counted(count, 'dead letter')} {'will be published again' if retry else 'removed'}")
        show_outboxes([status for _, status in found])
    if missing := [] if count and "all" in chosen else [each for each in chosen if each not in matched]:
        output.error_line(f"no dead letter matches {', '.join(map(repr, missing))}")
        raise ExitWith(Exit.NO)


def _addresses(invocation: Invocation, databases: list[str]) -> dict[str, str]:
    """Returns the database URLs by name, from arguments of the form NAME=env:VARIABLE or NAME=file:PATH."""
    found: dict[str, str] = {}
    for each in databases:
        name, _, place = each.partition("=")
        kind, _, where = place.partition(":")
        if not (name and where and kind in SOURCES):
            raise UsageError(
                "--database must be NAME=env:VARIABLE or NAME=file:PATH, for example bank=env:BANK. Do not pass the URL "
                "itself, because it may contain a password and other users can read the command line"
            )
        if name in found:
            raise UsageError(f"--database was given twice with the name {name}")
        found[name] = read_source(invocation.environment, kind, where, f"database {name}")
    return found
