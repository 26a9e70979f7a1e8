"""`quorate service` and `quorate dns`: service discovery for shell scripts and for programs that only support DNS."""

import os
from contextlib import suppress
from typing import Annotated
lazy import asyncio

import typer

from quorate.cli import output
from quorate.cli.exits import ExitWith, HintedError, UsageError, explain, system_error
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.cli.primitives.locks import CommandExit
from quorate.cli.url_sources import read_url
from quorate.cluster.node.process.hangup import surviving_hangup
from quorate.errors import BadRequest, QuorateError
from quorate.platforms import USE_WSL, require_unix
from quorate.text import visible
from quorate.units import parse_whole_duration
lazy from quorate.cli.primitives.held_command import SignalForwarder, run_bound
lazy from quorate.cluster.client import Client
lazy from quorate.primitives.discovery.directory import Services, directory_of
lazy from quorate.primitives.discovery.dns.server import DnsServer
lazy from quorate.primitives.discovery.records import Record
lazy from quorate.primitives.discovery.registration import Registration

SERVICE_HELP = """Register and list service instances. An instance is registered while its process runs.

Examples:

- `quorate service register billing 10.0.0.7:8080 -- ./billing --port 8080`
- `quorate service list`
"""
service_app = typer.Typer(no_args_is_help=True, help=SERVICE_HELP, rich_markup_mode="markdown")
ServiceArgument = Annotated[
    str, typer.Argument(metavar="[NAME]", show_default=False, help="The name of the service. Default: all services.")
]
COLUMNS = (
    Column("SERVICE"),
    Column("ADDRESS"),
    Column("STATE"),
    Column("ZONE"),
    Column("WEIGHT", number=True),
    Column("TAGS"),
    Column("BY"),
)


@service_app.command("register")
@common_options(timeout=None, json=False)
def register(
    invocation: Invocation,
    name: Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The name of the service. It must be a valid host name.")],
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", show_default=False, help="The address at which clients reach this instance.")
    ],
    command: Annotated[list[str], typer.Argument(metavar="COMMAND", show_default=False, help="The command to run. Put `--` before it.")],
    check: Annotated[
        str | None,
        typer.Option(
            "--check",
            metavar="URL",
            show_default=False,
            help="The URL of a health check. The instance is discoverable only while this URL returns a 2xx status. "
            "Pass a URL with a password as `env:VARIABLE` or `file:PATH`.",
        ),
    ] = None,
    tag: Annotated[
        list[str] | None, typer.Option("--tag", metavar="TAG", show_default=False, help="A tag for the instance. May be repeated.")
    ] = None,
    zone: Annotated[str, typer.Option("--zone", metavar="ZONE", show_default=False, help="The zone in which the instance runs.")] = "",
    weight: Annotated[float, typer.Option("--weight", min=0.01, metavar="N", help="The relative load balancing weight.")] = 1,
) -> None:
    """Run a command, and keep it registered as an instance of a service while it runs.

    Signals are forwarded to the command. If the cluster becomes unreachable, the command keeps running and is registered again when the
    cluster is back. If `quorate` itself is killed, the command is killed too, and the registration expires ten seconds later.

    Exits with the command's exit code, or with 125 if the cluster is unreachable, 126 if the command cannot be run, or 127 if the command
    is not found.

    Examples:

    - `quorate service register billing 10.0.0.7:8080 -- ./billing --port 8080`
    - `quorate service register web 10.0.0.7:80 --check http://10.0.0.7/health --tag v2 -- ./web`
    """

    check = check and read_url(invocation.environment, check, option="--check", what="the health check")

    async def work(client: Client) -> int:
        with SignalForwarder() as signals:
            async with Registration(name, address=address, on=client, tags=tag or (), zone=zone, weight=weight, check=check):
                return await run_bound(command, environment=os.environ, signals=signals)

    try:
        require_unix("running a registered command", f"use `Registration` in Python, or {USE_WSL}")
        code = invocation.with_client(work)
    except (HintedError, QuorateError) as raised:
        error, hint = (raised.error, raised.hint) if isinstance(raised, HintedError) else (raised, "")
        if isinstance(error, BadRequest):
            raise
        output.error_line(explain(error, hint))
        code = CommandExit.NO_LOCK
    except OSError as error:
        output.error_line(f"error: {system_error(error)}")
        code = CommandExit.NOT_FOUND if isinstance(error, FileNotFoundError) else CommandExit.NOT_RUNNABLE
    raise ExitWith(code)


@service_app.command("list")
@common_options()
def list_services(invocation: Invocation, name: ServiceArgument = "") -> None:
    """List the registered instances, including those whose health checks fail.

    Example:

    - `quorate service list billing`
    """

    async def work(client: Client) -> Services:
        directory = directory_of(client, name)
        await directory.ready()
        return directory.services

    _show(invocation.with_client(work), json=invocation.json)


@service_app.command("watch")
@common_options()
def watch_services(invocation: Invocation, name: ServiceArgument = "") -> None:
    """Print the registered instances and then each change, until Ctrl-C is pressed.

    Each line has a sign (+ or -), the service, the address and the state.

    Example:

    - `quorate service watch billing --json | jq .address`
    """

    async def work(client: Client) -> None:
        seen = set[Record]()
        async for services in directory_of(client, name).watch():
            found = {record for records in services.values() for record in records}
            for sign, changed in (("-", seen - found), ("+", found - seen)):
                for record in sorted(changed, key=lambda record: (record.service, record.instance.address)):
                    invocation.report(
                        {"change": "added" if sign == "+" else "removed", **_record_json(record)},
                        f"{sign} {record.service} {visible(record.instance.address)} {_state(record)}",
                    )
            seen = found

    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
        invocation.with_client(work)


@surviving_hangup()
@common_options(timeout=None, json=False)
def dns(
    invocation: Invocation,
    listen: Annotated[
        str, typer.Option("--listen", metavar="IP:PORT", help="The address to listen on, for both UDP and TCP.")
    ] = "127.0.0.1:5353",
    domain: Annotated[
        str, typer.Option("--domain", metavar="NAME", help="The domain to serve. Queries for names outside this domain are refused.")
    ] = "internal",
    ttl: Annotated[
        list[str] | None,
        typer.Option(
            "--ttl",
            metavar="[SERVICE=]SECONDS",
            show_default=False,
            help="How long resolvers may cache a response. Repeat the option to set a TTL for each service. Default: 5 seconds.",
        ),
    ] = None,
    stale: Annotated[
        float,
        typer.Option(
            "--stale", min=5, metavar="SECONDS", help="How long to keep serving the last known records while the cluster is unreachable."
        ),
    ] = 30,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow an address that other machines can reach. DNS has no authentication.")
    ] = False,
) -> None:
    """Serve the registered instances over DNS, until Ctrl-C is pressed.

    The server resolves names of the form SERVICE.internal, TAG.SERVICE.internal, _SERVICE._tcp.internal and NODE.node.internal.

    Examples:

    - `quorate dns --listen 127.0.0.1:5353 --domain internal`
    - `dig -p 5353 @127.0.0.1 billing.internal SRV`
    """
    ttls: dict[str, int] = {}
    for each in ttl or ():
        name, _, seconds = each.rpartition("=")
        try:
            ttls[name.strip()] = parse_whole_duration(seconds, "s")
        except ValueError as error:
            raise UsageError(f"--ttl must be SECONDS or SERVICE=SECONDS: {error}") from None
    usual = ttls.pop("", 5)

    async def work(client: Client) -> None:
        async with DnsServer(domain, listen=listen, on=client, ttl=usual, ttls=ttls, stale_max=stale, insecure=insecure) as server:
            output.error_line(f"serving {domain} on {server.address}; press Ctrl-C to stop")
            await asyncio.Event().wait()

    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
        invocation.with_client(work)


def _show(services: Services, *, json: bool) -> None:
    records = [record for records in services.values() for record in records]
    if json:
        output.document([_record_json(record) for record in records])
    elif not records:
        output.line("no instances are registered")
    else:
        output.table(COLUMNS, [_row(record) for record in records])


def _row(record: Record) -> list[str]:
    instance = record.instance
    tags = " ".join(map(visible, instance.tags))
    return [
        record.service,
        visible(instance.address),
        _state(record),
        visible(instance.zone),
        f"{instance.weight:g}",
        tags,
        visible(record.who),
    ]


def _record_json(record: Record) -> dict[str, Json]:
    instance = record.instance
    return {
        "service": record.service,
        "address": instance.address,
        "healthy": record.is_healthy,
        "zone": instance.zone,
        "weight": instance.weight,
        "tags": list(instance.tags),
        "by": record.who,
    }


def _state(record: Record) -> str:
    return "healthy" if record.is_healthy else "unhealthy"


def add_to(app: typer.Typer) -> None:
    app.add_typer(service_app, name="service", rich_help_panel="Discovery and limits")
    app.command("dns", rich_help_panel="Discovery and limits")(dns)
