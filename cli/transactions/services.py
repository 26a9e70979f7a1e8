"""`quorate transactions services`, `allow` and `disallow`: the HTTP services that the nodes may call."""

from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.transactions.connection import with_coordinator
lazy from quorate.cluster.client import Client
lazy from quorate.transactions.model.administration import Administration

NameArgument = Annotated[
    str, typer.Argument(metavar="NAME", show_default=False, help="The name of the service: letters, digits and underscores.")
]


@common_options()
def services(invocation: Invocation) -> None:
    """List the HTTP services that the nodes may call.

    Example:

    - `quorate transactions services`
    """
    found = with_coordinator(invocation, lambda client: Administration(client).services(timeout=invocation.timeout))
    rows = [[each.name, each.url, "setting" if each.is_configured else "cluster"] for each in found]
    if invocation.json:
        output.document([dict(zip(("name", "url", "source"), row, strict=True)) for row in rows])
    elif rows:
        output.table([output.Column("SERVICE"), output.Column("URL"), output.Column("SOURCE")], rows)
    else:
        output.line(invocation.addressed("no services are allowed; add one with `quorate transactions allow NAME URL`"))


@common_options()
def allow(
    invocation: Invocation,
    name: NameArgument,
    url: Annotated[str, typer.Argument(metavar="URL", show_default=False, help="The base URL, at which every node reaches the service.")],
) -> None:
    """Let the nodes call an HTTP service, or change its URL.

    The nodes call only URLs at or below that of an allowed service. The list is stored in the cluster and applies at once. This command
    needs the `operate` permission.

    Example:

    - `quorate transactions allow stock http://10.0.0.8:8080`
    """
    if not url:
        raise UsageError("URL must not be empty; to remove a service, use `quorate transactions disallow`")

    async def store(client: Client) -> str | None:
        log = Administration(client)
        old = await _url_of(log, name, invocation)
        await log.allow(name, url, timeout=invocation.timeout)
        return old if old and old != await _url_of(log, name, invocation) else None

    old = with_coordinator(invocation, store)
    replaced = (
        f", and no longer at {old}; unfinished transactions of dtm's protocol need that URL allowed under another name" if old else ""
    )
    invocation.report({"name": name, "replaced": old}, f"the nodes may now call {name}{' at the new URL' * bool(old)}{replaced}")


async def _url_of(log: Administration, name: str, invocation: Invocation) -> str | None:
    return next((each.url for each in await log.services(timeout=invocation.timeout) if each.name == name), None)


@common_options()
def disallow(invocation: Invocation, name: NameArgument) -> None:
    """Stop the nodes from calling an HTTP service.

    Transactions that still need the service wait until it is allowed again. The exit code is 1 if the service was not allowed.

    Example:

    - `quorate transactions disallow stock`
    """

    async def remove(client: Client) -> bool:
        log = Administration(client)
        is_known = await _url_of(log, name, invocation) is not None
        if is_known:
            await log.allow(name, "", timeout=invocation.timeout)
        return is_known

    was_allowed = with_coordinator(invocation, remove)
    text = f"no service is named {name!r}; `quorate transactions services` lists them"
    if was_allowed:
        text = f"removed {name}; `quorate transactions` shows any transactions that still need it"
    invocation.report({"name": name, "removed": was_allowed}, invocation.addressed(text))
    if not was_allowed:
        raise ExitWith(Exit.NO)
