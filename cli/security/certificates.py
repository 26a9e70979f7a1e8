"""`quorate certificates`: creates TLS certificates and shows when they expire."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import JsonOption, common_options
from quorate.cli.output import Column
from quorate.cli.security.access import exit_if_incomplete, query_all_nodes
from quorate.clock import utc_now
from quorate.cluster.security.access.changes import NAME
lazy from quorate.cluster.client.access import SecurityStatus
lazy from quorate.cluster.security.tls import authority
lazy from quorate.cluster.security.tls.pem import CERTIFICATE, PemFile
lazy from quorate.cluster.wire.tcp import checked_host

DAYS_DEFAULT = 365
EXPIRY_WARNING = timedelta(days=30)
HELP = """Create TLS certificates and show when they expire.

Examples:

- `quorate certificates create certificates --node n1=10.0.0.1 --user ada`
- `quorate certificates show`
"""
certificates_app = typer.Typer(no_args_is_help=True, help=HELP, rich_markup_mode="markdown")


class _Expiry(NamedTuple):
    where: str
    what: str
    ends: datetime


@certificates_app.command("create")
def create(
    directory: Annotated[Path, typer.Argument(metavar="DIR", show_default=False)],
    nodes: Annotated[
        list[str] | None,
        typer.Option(
            "--node",
            metavar="NAME[=HOST,...]",
            help="A node to create a certificate for, with the host names that clients such as browsers use to reach it. May be repeated.",
        ),
    ] = None,
    users: Annotated[
        list[str] | None, typer.Option("--user", metavar="NAME", help="A user to create a certificate for. May be repeated.")
    ] = None,
    days: Annotated[
        int | None,
        typer.Option(
            "--days",
            min=1,
            max=36_500,
            metavar="DAYS",
            help="The validity period of the certificates. Default: 365, or until the authority expires.",
            show_default=False,
        ),
    ] = None,
    signed_by: Annotated[
        Path | None, typer.Option("--signed-by", metavar="DIR", help="Sign with the certificate authority in this directory.")
    ] = None,
    json: JsonOption = False,
) -> None:
    """Create a certificate and a key for each node and user. A certificate authority is also created if the directory has none.

    Existing files are never overwritten. Keep authority.key secret, because anyone who has it can issue certificates. Nodes do not need
    that file.

    Examples:

    - `quorate certificates create certificates --node n1=10.0.0.1 --node n2=10.0.0.2 --node n3=10.0.0.3 --user ada`
    - `quorate certificates create certificates --user shop`
    - `quorate certificates create renewed --signed-by certificates --node n1=10.0.0.1`
    """
    hosts: dict[str, list[str]] = {}
    for given in nodes or []:
        name, _, listed = given.partition("=")
        try:
            hosts.setdefault(name, []).extend(_checked_host(host.strip(" []")) for host in listed.split(",") if host)
        except ValueError as error:
            raise UsageError(f"--node {given}: {error}") from None
    if not hosts and not users:
        raise UsageError("specify at least one --node NAME=HOST or --user NAME")
    if wrong := [name for name in (*hosts, *(users or [])) if not NAME.fullmatch(name)]:
        raise UsageError(f"a name must consist of 1 to 64 ASCII letters, digits, '_', '.', '@' or '-', got {wrong[0]!r}")
    life = timedelta(days=days or DAYS_DEFAULT)
    made = authority.create(directory, nodes=hosts, users=users or [], life=life, signed_by=signed_by)
    ends = min(ends for path in made if path.suffix == ".pem" for _, ends in authority.read(path))
    if json:
        output.document({"files": list(map(str, made))})
    else:
        output.line(f"Created in {directory}: {' '.join(path.name for path in made)}")
    if ends < utc_now() + life - authority.CLOCK_SKEW:
        early = f"the new certificates expire together with their authority on {ends:%F}, which is sooner than in {life.days} days"
        require_complete([early] if days else [], "use them until then, or create a new authority in an empty directory", has_acted=True)
        output.error_line(f"warning: {early}")


def _checked_host(host: str) -> str:
    """Validates a host name, an IP address or a wildcard name. Raises ValueError if it is invalid."""
    if "*" not in host:
        return checked_host(host)
    if not host.startswith("*.") or host.rstrip(".").count(".") < 2 or "*" in host[1:]:
        raise ValueError(
            f'a wildcard must be the entire first label of a name with at least three labels, as in "*.nodes.example.com", got {host!r:.80}'
        )
    return "*." + checked_host(host[2:])


@certificates_app.command("show")
@common_options()
def show(
    invocation: Invocation,
    paths: Annotated[list[Path] | None, typer.Argument(metavar="[FILE|DIR]...", show_default=False)] = None,
) -> None:
    """Show the expiry dates of the certificates that the nodes are using, or of the certificates in the given files.

    Exits with code 1 if a certificate expires within 30 days or a node cannot use its newest certificate files. Otherwise, exits with code
    4 if a node does not respond.

    Examples:

    - `quorate certificates show`
    - `quorate certificates show certificates`
    """
    if paths:
        invocation.check_options("certificates show FILE", honoured=())
        _show(_in_files(paths), [], json=invocation.json)
        return
    answers = query_all_nodes(invocation, "security")
    nodes = {node: SecurityStatus.decode(reply) for node, reply in answers.results.items()}
    expiries = [
        _Expiry(node, what, datetime.fromtimestamp(ends, UTC))
        for node, status in nodes.items()
        for what, ends in status.ends_unix_s.items()
    ]
    if not expiries:
        raise UsageError('these nodes have no certificates, because their tls.mode is "off"')
    _show(
        expiries,
        [f"{node} is not using its newest certificate files: {status.problem}" for node, status in nodes.items() if status.problem],
        json=invocation.json,
    )
    exit_if_incomplete(answers)


def _in_files(paths: list[Path]) -> list[_Expiry]:
    files = [file for path in paths for file in (_certificate_files(path) if path.is_dir() else [path])]
    if not files:
        raise UsageError(f"{paths[0]} has no .pem, .crt or .cer file that contains a certificate")
    return [_Expiry(str(file), names, ends) for file in files for names, ends in authority.read(file)]


def _certificate_files(directory: Path) -> list[Path]:
    """Returns the certificate files in a directory. It skips keys and signing requests, which many tools also save as .pem."""
    files = [file for file in sorted(directory.iterdir()) if file.suffix.lower() in (".pem", ".crt", ".cer") and file.is_file()]
    for file in files.copy():
        with suppress(OSError):  # The error is reported later, when the file is shown.
            if not PemFile.read(file).of_kind(CERTIFICATE):
                files.remove(file)
    return files


def _show(expiries: list[_Expiry], problems: list[str], *, json: bool) -> None:
    now = utc_now()
    problems += [
        f"{where}: {what} {'expires' if ends > now else 'expired'} on {ends:%F}; renew it"
        for where, what, ends in expiries
        if ends < now + EXPIRY_WARNING
    ]
    if json:
        output.document({"certificates": [each._asdict() | {"ends": each.ends.isoformat()} for each in expiries], "problems": problems})
    else:
        rows = [[where, what, f"{ends:%F}", str((ends - now).days)] for where, what, ends in expiries]
        output.table([Column("WHERE"), Column("WHAT"), Column("ENDS"), Column("DAYS", number=True)], rows)
        for problem in problems:
            output.line(problem)
    if problems:
        raise ExitWith(Exit.NO)


def add_to(app: typer.Typer) -> None:
    app.add_typer(certificates_app, name="certificates", rich_help_panel="Security")
