"""`quorate transactions doctor`, `work` and `outbox`: the commands that connect to databases themselves.

An address of a database may hold a password, which every user of a machine can read on a command line: it is named by an environment
variable or a file.
"""

from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column
from quorate.cluster.node.process.hangup import surviving_hangup
from quorate.inputs.files import SECRET_BYTES_MAX, expand_path, read_text
from quorate.text import counted

if TYPE_CHECKING:
    from quorate.cluster.client import Client
    from quorate.transactions.doctor import Finding
    from quorate.transactions.outbox.administration import Survey

LETTERS_MAX = 500
"""Named in one command."""

DatabasesOption = Annotated[
    list[str],
    typer.Option(
        "--database",
        metavar="NAME=env:VARIABLE",
        show_default=False,
        help="Repeatable. The name under which programs declare it, and where its address is: `env:VARIABLE` or `file:PATH`.",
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
        bool, typer.Option("--finish-orphans", help="Roll back the orphans that are found; commit those whose transaction was committed.")
    ] = False,
    mode: Annotated[
        _Mode, typer.Option("--mode", metavar="MODE", help="The mode in which programs declare these databases: xa, at or local.")
    ] = _Mode.XA,
) -> None:
    """Check databases for transactions: settings, privileges, tables, and prepared branches that nobody will finish.

    Exit code 1 if something is wrong.

    Examples:

    - `quorate transactions doctor --database bank=env:BANK`
    - `quorate transactions doctor --database shop=env:SHOP --mode at`
    - `quorate transactions doctor --database bank=file:/run/secrets/bank --finish-orphans`
    """
    from quorate.cli.transactions.listing import printable
    from quorate.transactions.administration import Administration
    from quorate.transactions.doctor import examine

    addresses = _addresses(invocation, databases)

    async def examine_all(client: "Client") -> "list[Finding]":
        log = Administration(client)
        await log.open()
        findings = []
        for name, address in addresses.items():
            findings += await examine(name, address, log, finish=finish_orphans, mode=mode.value)
        return findings

    findings = invocation.with_client(examine_all)
    if invocation.json:
        output.document([finding.as_json() for finding in findings])
    else:
        columns = [Column("DATABASE"), Column("LOOKED AT"), Column(""), Column("FOUND")]
        output.table(columns, [[each.database, each.what, "ok" if each.is_fine else "WRONG", printable(each.detail)] for each in findings])
    if not all(finding.is_fine for finding in findings):
        raise ExitWith(Exit.NO)


@surviving_hangup()
@common_options(json=False)
def work(invocation: Invocation, databases: DatabasesOption) -> None:
    """Finish branches in databases until Ctrl-C, for when no program runs that declares them.

    Nodes hold no passwords of databases, so some process has to carry their decisions out. Programs with a Coordinator do it by themselves.

    Examples:

    - `quorate transactions work --database bank=env:BANK`
    - `quorate transactions work --database bank=file:/run/secrets/bank --database shop=env:SHOP`
    """
    import asyncio

    from quorate.transactions.api.coordinator_client import Coordinator

    addresses = _addresses(invocation, databases)

    async def finish_branches(client: "Client") -> None:
        coordinator = Coordinator(client)
        for name, address in addresses.items():
            coordinator.finish_branches_in(name, address)
        async with coordinator:
            output.line(f"finishing branches in {', '.join(addresses)}; Ctrl-C ends it")
            await asyncio.Event().wait()

    with suppress(KeyboardInterrupt):
        invocation.with_client(finish_branches)


@common_options(endpoints=False, data=False, timeout=None)
def explain(
    invocation: Invocation,
    statement: Annotated[
        str, typer.Argument(metavar="STATEMENT", show_default=False, help="As a program runs it; `:name` for a parameter.")
    ],
    database: Annotated[
        str,
        typer.Option(
            "--database",
            metavar="URL",
            show_default=False,
            help="Its address, if that has no password; else where it is: `env:VARIABLE` or `file:PATH`.",
        ),
    ],
) -> None:
    """Say what a statement would lock and undo in the AT mode, or why it is refused. It is not run.

    Exit code 2 if it is refused.

    Examples:

    - `quorate transactions explain "UPDATE item SET n = n - 1 WHERE id = :id" --database sqlite:///shop.db`
    - `quorate transactions explain "DELETE FROM item" --database env:SHOP`
    """
    import asyncio
    import logging

    from quorate.cli.transactions.listing import printable
    from quorate.errors import BadRequest
    from quorate.transactions.at.explanation import explain_statement

    kind, _, where = database.partition(":")
    address = _address(invocation, kind, where, "the database") if kind in ("env", "file") else database
    if address == database and (":" in address.rpartition("@")[0].partition("://")[2] or "password=" in address):
        raise UsageError("an address with a password can be read by others on a command line: pass env:VARIABLE or file:PATH")
    logging.getLogger("sqlglot").setLevel(logging.ERROR)  # Its warnings repeat the statement, with any control characters in it.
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


@common_options(endpoints=False, data=False, timeout=None)
def outbox(
    invocation: Invocation,
    databases: DatabasesOption,
    retry: Annotated[
        list[str] | None,
        typer.Option("--retry", metavar="ID", show_default=False, help="Repeatable. Publish this dead letter again; `all`: each of them."),
    ] = None,
    drop: Annotated[
        list[str] | None,
        typer.Option("--drop", metavar="ID", show_default=False, help="Repeatable. Remove this dead letter; `all`: each of them."),
    ] = None,
) -> None:
    """Show local message tables: what waits to be published, which relays have claimed it, and what was given up, with the last error.

    It asks the databases alone, and needs no cluster. Exit code 1 if there is no such dead letter.

    Examples:

    - `quorate transactions outbox --database shop=env:SHOP`
    - `quorate transactions outbox --database shop=env:SHOP --retry 01a2a18a666d4f24d1403599410e95d3`
    """
    import asyncio

    from quorate.cli.transactions.listing import show_outboxes
    from quorate.transactions.outbox.administration import Administration
    from quorate.transactions.sql.connections import Connections

    addresses = _addresses(invocation, databases)
    if retry and drop:
        raise UsageError("--retry and --drop exclude each other")
    chosen = retry or drop or []
    if len(chosen) > LETTERS_MAX:
        raise UsageError(f"name up to {LETTERS_MAX} dead letters, or `all`")

    async def work_on(name: str, address: str) -> "tuple[int, Survey]":
        connections = Connections(name, address)
        try:
            administration = Administration(connections)
            survey = await administration.survey()
            if not chosen:
                return 0, survey
            ids = [] if "all" in chosen else chosen
            count = await (administration.retry(ids) if retry else administration.drop(ids))
            return count, await administration.survey()
        finally:
            await connections.close()

    async def work_on_all() -> "list[tuple[int, Survey]]":
        return [await work_on(name, address) for name, address in addresses.items()]

    found = asyncio.run(work_on_all())
    count = sum(count for count, _ in found)
    if invocation.json:
        output.document([survey.as_json() for _, survey in found])
    else:
        if chosen:
            output.line(f"{counted(count, 'dead letter')} {'will be published again' if retry else 'removed'}")
        show_outboxes([survey for _, survey in found])
    if chosen and not count:
        raise ExitWith(Exit.NO)


def _addresses(invocation: Invocation, databases: list[str]) -> dict[str, str]:
    """By name, from NAME=env:VARIABLE and NAME=file:PATH."""
    found: dict[str, str] = {}
    for each in databases:
        name, _, place = each.partition("=")
        kind, _, where = place.partition(":")
        if not (name and where and kind in ("env", "file")):
            raise UsageError(
                "--database takes NAME=env:VARIABLE or NAME=file:PATH, as in bank=env:BANK: "
                "an address may hold a password, which others can read on a command line"
            )
        if name in found:
            raise UsageError(f"--database names {name} twice")
        found[name] = _address(invocation, kind, where, name)
    return found


def _address(invocation: Invocation, kind: str, where: str, name: str) -> str:
    """From an environment variable or a file."""
    try:
        text = read_text(expand_path(where), bytes_max=SECRET_BYTES_MAX) if kind == "file" else invocation.environment.get(where, "")
    except ValueError as error:
        raise UsageError(f"{name}: its address cannot be read from {where}: {error}") from None
    address = text.strip()
    if not address:
        raise UsageError(f"{where} is empty; it should hold the address of {name}, like postgresql://user:password@host:5432/name")
    return address
