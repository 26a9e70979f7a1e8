"""`quorate put`, `get`, `del`, `cas`, `compact`: single keys."""

import asyncio
import sys
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, HintedError, Unfinished, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import (
    ConsistencyOption,
    common_options,
    consistency,
)
from quorate.cli.output import Json, bytes_of, item_json
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError, TooLarge
from quorate.inputs.files import InputTooLarge, read_bytes
from quorate.text import counted, visible

if TYPE_CHECKING:
    from quorate.cluster.client import Client
    from quorate.cluster.kv_api.results import DeleteResult

STDIN = "-"

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", show_default=False)]


@common_options()
def put(
    invocation: Invocation,
    key: KeyArgument,
    value: Annotated[
        str | None, typer.Argument(metavar="VALUE", show_default=False, help="`-` or nothing: read it from standard input.")
    ] = None,
    file: Annotated[Path | None, typer.Option("--file", metavar="FILE", help="Read the value from a file.")] = None,
    lease: Annotated[int, typer.Option("--lease", min=0, metavar="ID", help="The key vanishes when that lease ends.")] = 0,
    previous: Annotated[bool, typer.Option("--previous", help="Show the value that was replaced.")] = False,
) -> None:
    """Set a key; print the revision of the write.

    Examples:

    - `quorate put greeting hello`
    - `quorate put certificate --file server.pem`
    - `date | quorate put now`
    - `quorate put balance -- -5` (behind `--` a dash begins no option)
    """
    content = _content(value, file)
    result = invocation.with_client(lambda client: client.put(bytes_of(key), content, lease=lease, previous=previous))
    if invocation.json:
        shown: dict[str, Json] = {"revision": result.revision}
        if previous:
            shown["previous"] = item_json(result.previous) if result.previous else None
        output.document(shown)
        return
    if result.previous:
        output.line(f"was {visible(result.previous.value)}")
    output.line(f"revision {result.revision}")


def _content(value: str | None, file: Path | None) -> bytes:
    if file is not None:
        if value is not None:
            raise UsageError("give a value or --file, not both")
        try:
            with file.open("rb") as opened:
                return _read_value(opened, str(file))
        except OSError as error:
            raise UsageError(f"{file}: {error.strerror}") from None
    if value is not None and value != STDIN:
        return bytes_of(value)
    if value is None and sys.stdin.isatty():
        raise UsageError("no value; write it behind the key, or `-` to type it and end with Ctrl-D")
    return _read_value(sys.stdin.buffer, "standard input")


def _read_value(stream: IO[bytes], name: str) -> bytes:
    from quorate.cluster.kv_api.limits import VALUE_BYTES_MAX

    try:
        return read_bytes(stream, bytes_max=VALUE_BYTES_MAX)
    except InputTooLarge as error:
        raise TooLarge(f"{name}: {error} for a value") from None


@common_options()
def get(
    invocation: Invocation,
    key: KeyArgument,
    revision: Annotated[int, typer.Option("--revision", min=0, metavar="N", help="As it was then.", show_default=False)] = 0,
    level: ConsistencyOption = "linearizable",
    raw: Annotated[bool, typer.Option("--raw", help="Exactly the value's bytes, without a line end.")] = False,
) -> None:
    """Print the value of a key.

    Exit code 1 if there is none.

    Examples:

    - `quorate get greeting`
    - `quorate get certificate --raw > server.pem`
    - `quorate get greeting --consistency local --json`
    """
    wanted = consistency(level)
    item = invocation.with_client(
        lambda client: client.get(bytes_of(key), revision=revision, consistency=wanted), only_named=wanted is Consistency.LOCAL
    )
    if invocation.json:
        output.document(item_json(item) if item else None)
    elif item is not None:
        output.raw(item.value, newline=not raw)
    if item is None:
        if not invocation.json:
            output.error_line(f"no key {key!r}" + (f" at revision {revision}" if revision else ""))
        raise ExitWith(Exit.NO)


@common_options()
def delete(
    invocation: Invocation,
    key: KeyArgument,
    prefix: Annotated[bool, typer.Option("--prefix", "-p", help="All keys that begin with KEY.")] = False,
) -> None:
    """Delete a key, or all with a prefix.

    Up to 10,000 keys go in one write, more in several; if it is interrupted it says how many are gone. Exit code 1 if nothing was there.

    Examples:

    - `quorate del greeting`
    - `quorate del --prefix jobs/`
    """
    if prefix and not key:
        raise UsageError("an empty prefix means every key; delete them by their prefixes")
    named = bytes_of(key)
    delete_them = _delete_prefix if prefix else _delete_key
    result = invocation.with_client(lambda client: delete_them(client, named))
    invocation.report(
        {"deleted": result.deleted, "revision": result.revision},
        f"deleted {result.deleted}, revision {result.revision}" if result.deleted else "nothing to delete",
    )
    if not result.deleted:
        raise ExitWith(Exit.NO)


async def _delete_key(client: "Client", key: bytes) -> "DeleteResult":
    return await client.delete(key)


async def _delete_prefix(client: "Client", prefix: bytes) -> "DeleteResult":
    """In one write if there are few enough keys, else in several."""
    from quorate.cluster.kv_api.limits import DELETED_KEYS_MAX

    try:
        return await client.delete_prefix(prefix)
    except TooLarge:
        pass
    deleted, more = 0, True
    try:
        while more:
            result = await client.delete_prefix(prefix, limit=DELETED_KEYS_MAX)
            deleted, more = deleted + result.deleted, result.more
    except asyncio.CancelledError:
        output.error_line(f"interrupted: {counted(deleted, 'key')} or more deleted; the same command deletes the rest")
        raise
    except QuorateError as error:
        if not deleted:
            raise
        message = f"{counted(deleted, 'key')} or more deleted, but not all: {error.message}"
        raise HintedError(Unfinished(message), "the same command deletes the rest") from None
    return result._replace(deleted=deleted)


@common_options()
def cas(
    invocation: Invocation,
    key: KeyArgument,
    expected: Annotated[
        str | None,
        typer.Argument(metavar="EXPECTED", show_default=False, help="The value it must have. Left out with --absent or --revision."),
    ] = None,
    new: Annotated[str | None, typer.Argument(metavar="NEW", show_default=False, help="The value to set.")] = None,
    absent: Annotated[bool, typer.Option("--absent", help="It must not exist.")] = False,
    revision: Annotated[int | None, typer.Option("--revision", min=1, metavar="N", help="Its last write must be this revision.")] = None,
    remove: Annotated[bool, typer.Option("--delete", help="Delete it instead of setting it.")] = False,
    lease: Annotated[int, typer.Option("--lease", min=0, metavar="ID", help="The key vanishes when that lease ends.")] = 0,
) -> None:
    """Set a key only if it is as expected.

    Exit code 1 if it is not, and shows what it is.

    Examples:

    - `quorate cas greeting hello goodbye`
    - `quorate cas lock --absent me`
    - `quorate cas greeting --revision 7 hi`
    - `quorate cas lock me --delete`
    """
    words = [word for word in (expected, new) if word is not None]
    if absent and revision is not None:
        raise UsageError("--absent and --revision exclude each other")
    if absent and remove:
        raise UsageError("--absent and --delete exclude each other: there would be nothing to delete")
    wanted_count = (0 if absent or revision is not None else 1) + (0 if remove else 1)
    if len(words) != wanted_count:
        raise UsageError("give KEY EXPECTED NEW; EXPECTED is left out with --absent or --revision, NEW with --delete")
    value = None if remove else bytes_of(words[-1])
    condition = None if absent else revision if revision is not None else bytes_of(words[0])
    result = invocation.with_client(lambda client: client.compare_and_swap(bytes_of(key), expected=condition, value=value, lease=lease))
    if invocation.json:
        current = item_json(result.current) if result.current else None
        output.document({"succeeded": result.succeeded, "revision": result.revision, "current": current})
    elif result.succeeded:
        output.line(f"{'deleted' if remove else 'swapped'}, revision {result.revision}")
    else:
        stands = (
            f"it holds {visible(result.current.value)!r}, revision {result.current.mod_revision}" if result.current else "it does not exist"
        )
        output.line(f"not swapped: {stands}")
    if not result.succeeded:
        raise ExitWith(Exit.NO)


@common_options()
def compact(
    invocation: Invocation,
    revision: Annotated[int, typer.Argument(metavar="REVISION", min=1, show_default=False)],
) -> None:
    """Forget the history before a revision.

    Reads and watches from it on still work.

    Example:

    - `quorate compact 1000`
    """
    result = invocation.with_client(lambda client: client.compact(revision))
    invocation.report({"revision": result.revision, "compacted": result.compacted}, f"history begins at revision {result.compacted}")


def add_to(app: typer.Typer) -> None:
    panel = "Keys"
    app.command("put", rich_help_panel=panel)(put)
    app.command("get", rich_help_panel=panel)(get)
    app.command("del", rich_help_panel=panel)(delete)
    app.command("cas", rich_help_panel=panel)(cas)
    app.command("compact", rich_help_panel=panel)(compact)
