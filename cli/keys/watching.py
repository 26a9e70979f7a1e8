"""`quorate watch`: prints changes as they happen. No change is lost or duplicated, even across a failover."""

from contextlib import suppress
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Json, bytes_of, json_bytes
from quorate.text import visible
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.kv_api.results import WatchEvent


@common_options()
def watch(
    invocation: Invocation,
    key: Annotated[str, typer.Argument(metavar="KEY", show_default=False, help="The key to watch. Default: all keys.")] = "",
    prefix: Annotated[bool, typer.Option("--prefix", "-p", help="Watch all keys that begin with KEY.")] = False,
    from_revision: Annotated[
        int,
        typer.Option(
            "--from-revision",
            min=0,
            metavar="N",
            help="Start with the changes at this revision. With 0, show only new changes.",
            show_default=False,
        ),
    ] = 0,
    count: Annotated[
        int, typer.Option("--count", "-n", min=0, metavar="N", help="Exit after this many changes. With 0, run until Ctrl-C is pressed.")
    ] = 0,
) -> None:
    """Print every change to a key, a prefix, or all keys.

    Each line shows the revision, the operation (put or del), the key and its value. No change is lost or shown twice, even across a
    failover.

    Examples:

    - `quorate watch greeting`
    - `quorate watch jobs/ --prefix --from-revision 100`
    - `quorate watch --json | jq .key`
    """
    if not key and prefix:
        raise UsageError("--prefix requires a KEY; omit both to watch every key")
    wanted = bytes_of(key)

    async def work(client: Client) -> None:
        watched = client.watch(None if prefix or not key else wanted, prefix=wanted if prefix else None, from_revision=from_revision)
        async with watched as events:
            what = f"keys with the prefix {key!r}" if prefix else repr(key) if key else "every key"
            # Changes since `from_revision` may already have arrived, so `events.revision` can be past the starting revision.
            output.error_line(f"watching {what} from revision {from_revision or events.revision + 1}; press Ctrl-C to stop")
            seen = 0
            async for event in events:
                _show(event, json=invocation.json)
                seen += 1
                if seen == count:
                    return

    # Ctrl-C is the normal way to stop a watch.
    with suppress(KeyboardInterrupt):
        invocation.with_client(work)


def _show(event: WatchEvent, *, json: bool) -> None:
    if not json:
        change = f"put  {visible(event.key)}\t{visible(event.current.value)}" if event.current else f"del  {visible(event.key)}"
        output.line(f"{event.revision:>8}  {change}")
        return
    shown: dict[str, Json] = {"revision": event.revision, "change": "put" if event.current else "delete", **json_bytes("key", event.key)}
    if event.current:
        shown |= {**json_bytes("value", event.current.value), "version": event.current.version, "lease": event.current.lease}
    output.document(shown)


def add_to(app: typer.Typer) -> None:
    app.command("watch", rich_help_panel="Keys")(watch)
