"""`quorate put`, `get`, `del`, `cas` and `compact`: the basic key-value commands."""

import asyncio
import sys
from pathlib import Path
from typing import IO, Annotated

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
from quorate.cluster.client import Client  # Not lazy, so that it is imported while the garbage collector is still paused.
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError, TooLarge
from quorate.inputs.files import InputTooLarge, read_bytes
from quorate.text import counted, visible
lazy from quorate.cluster.kv_api.limits import DELETED_KEYS_MAX, VALUE_BYTES_MAX
lazy from quorate.cluster.kv_api.results import DeleteResult

STDIN = "-"

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", show_default=False)]


@common_options()
def put(
    invocation: Invocation,
    key: KeyArgument,
    value: Annotated[
        str | None,
        typer.Argument(metavar="VALUE", show_default=False, help="The value. If it is `-` or omitted, it is read from standard input."),
    ] = None,
    file: Annotated[Path | None, typer.Option("--file", metavar="FILE", help="Read the value from a file.")] = None,
    lease: Annotated[
        int,
        typer.Option(
            "--lease", min=0, metavar="ID", help="Attach the key to this lease. The key is deleted when the lease expires or is revoked."
        ),
    ] = 0,
    previous: Annotated[bool, typer.Option("--previous", help="Show the value that was replaced.")] = False,
) -> None:
    """Set a key and print the revision of the write.

    Examples:

    - `quorate put greeting hello`
    - `quorate put certificate --file server.pem`
    - `date | quorate put now`
    - `quorate put balance -- -5` (arguments after `--` are not treated as options)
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
            raise UsageError("specify either a value or --file, not both")
        try:
            with file.open("rb") as opened:
                return _read_value(opened, str(file))
        except OSError as error:
            raise UsageError(f"cannot read {file}: {error.strerror}") from None
    if value is not None and value != STDIN:
        return bytes_of(value)
    if value is None and sys.stdin.isatty():
        raise UsageError("no value was given; put it after the key, or use `-` to type it and finish with Ctrl-D")
    return _read_value(sys.stdin.buffer, "standard input")


def _read_value(stream: IO[bytes], name: str) -> bytes:
    try:
        return read_bytes(stream, bytes_max=VALUE_BYTES_MAX)
    except InputTooLarge as error:
        raise TooLarge(f"cannot read the value from {name}: {error}") from None


@common_options()
def get(
    invocation: Invocation,
    key: KeyArgument,
    revision: Annotated[
        int, typer.Option("--revision", min=0, metavar="N", help="Read the value as of this revision.", show_default=False)
    ] = 0,
    level: ConsistencyOption = "linearizable",
    raw: Annotated[bool, typer.Option("--raw", help="Print exactly the value's bytes, without a trailing newline.")] = False,
) -> None:
    """Print the value of a key.

    On a terminal, control characters are escaped unless --raw is given. Exits with code 1 if the key does not exist.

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
        if sys.stdout.isatty() and not raw:
            output.line(item.value.decode("utf-8", "backslashreplace"))
        else:
            output.raw(item.value, newline=not raw)
    if item is None:
        if not invocation.json:
            output.error_line(f"no key {key!r}" + (f" at revision {revision}" if revision else ""))
        raise ExitWith(Exit.NO)


@common_options()
def delete(
    invocation: Invocation,
    key: KeyArgument,
    prefix: Annotated[bool, typer.Option("--prefix", "-p", help="Delete all keys that begin with KEY.")] = False,
) -> None:
    """Delete a key, or all keys with a prefix.

    The keys are deleted atomically. While an upgrade is unfinished, deleting more than 10,000 keys can take several writes, and an
    interrupted command reports how many keys were deleted. Exits with code 1 if there was nothing to delete.

    Examples:

    - `quorate del greeting`
    - `quorate del --prefix jobs/`
    """
    if prefix and not key:
        raise UsageError("an empty prefix would delete every key; specify a nonempty prefix")
    named = bytes_of(key)
    delete_them = _delete_prefix if prefix else _delete_key
    result = invocation.with_client(lambda client: delete_them(client, named))
    invocation.report(
        {"deleted": result.deleted, "revision": result.revision},
        f"deleted {result.deleted}, revision {result.revision}" if result.deleted else "nothing to delete",
    )
    if not result.deleted:
        raise ExitWith(Exit.NO)


async def _delete_key(client: Client, key: bytes) -> DeleteResult:
    return await client.delete(key)


async def _delete_prefix(client: Client, prefix: bytes) -> DeleteResult:
    """Deletes all keys with the prefix. Uses several writes if the cluster's command version refuses a single one."""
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
        output.error_line(f"interrupted after deleting at least {counted(deleted, 'key')}; run the same command again to delete the rest")
        raise
    except QuorateError as error:
        if not deleted:
            raise
        message = f"deleted at least {counted(deleted, 'key')}, but not all: {error.message}"
        raise HintedError(Unfinished(message), "run the same command again to delete the rest") from None
    return result._replace(deleted=deleted)


@common_options()
def cas(
    invocation: Invocation,
    key: KeyArgument,
    expected: Annotated[
        str | None,
        typer.Argument(
            metavar="EXPECTED", show_default=False, help="The expected current value. Omit this argument when using --absent or --revision."
        ),
    ] = None,
    new: Annotated[str | None, typer.Argument(metavar="NEW", show_default=False, help="The value to set.")] = None,
    absent: Annotated[bool, typer.Option("--absent", help="Require that the key does not exist.")] = False,
    revision: Annotated[
        int | None, typer.Option("--revision", min=1, metavar="N", help="Require that the key was last modified at this revision.")
    ] = None,
    remove: Annotated[bool, typer.Option("--delete", help="Delete the key instead of setting it.")] = False,
    lease: Annotated[
        int,
        typer.Option(
            "--lease", min=0, metavar="ID", help="Attach the key to this lease. The key is deleted when the lease expires or is revoked."
        ),
    ] = 0,
) -> None:
    """Set a key only if it is in the expected state (compare-and-swap).

    If the comparison fails, the command prints the current value and exits with code 1.

    Examples:

    - `quorate cas greeting hello goodbye`
    - `quorate cas lock --absent me`
    - `quorate cas greeting --revision 7 hi`
    - `quorate cas lock me --delete`
    """
    words = [word for word in (expected, new) if word is not None]
    if absent and revision is not None:
        raise UsageError("--absent and --revision are mutually exclusive")
    if absent and remove:
        raise UsageError("--absent and --delete are mutually exclusive, because there would be nothing to delete")
    wanted_count = (0 if absent or revision is not None else 1) + (0 if remove else 1)
    if len(words) != wanted_count:
        raise UsageError(
            "expected the arguments KEY EXPECTED NEW; omit EXPECTED if you use --absent or --revision, and omit NEW if you use --delete"
        )
    value = None if remove else bytes_of(words[-1])
    condition = None if absent else revision if revision is not None else bytes_of(words[0])
    result = invocation.with_client(lambda client: client.compare_and_swap(bytes_of(key), expected=condition, value=value, lease=lease))
    if invocation.json:
        current = item_json(result.current) if result.current else None
        output.document({"succeeded": result.succeeded, "revision": result.revision, "current": current})
    elif result.succeeded:
        output.line(f"{'deleted' if remove else 'swapped'}, revision {result.revision}")
    else:
        current_state = (
            f"the value is {visible(result.current.value)!r}, revision {result.current.mod_revision}"
            if result.current
            else "the key does not exist"
        )
        output.line(f"not swapped: {current_state}")
    if not result.succeeded:
        raise ExitWith(Exit.NO)


@common_options()
def compact(
    invocation: Invocation,
    revision: Annotated[int, typer.Argument(metavar="REVISION", min=1, show_default=False)],
) -> None:
    """Discard the history before a revision.

    Reads and watches at that revision or later still work.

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
