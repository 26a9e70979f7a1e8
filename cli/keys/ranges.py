"""`quorate range`: lists any number of keys in order.

A response from a node holds at most 5,000 items or 1 MiB, so the command requests one page at a time. All pages are read at the revision of
the first page. Each page is printed before the next is requested, so memory use does not grow with the size of the range.
"""

import json
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Annotated, Literal, NamedTuple

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, HintedError, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import (
    ConsistencyOption,
    common_options,
    consistency,
)
from quorate.cli.output import Column, Json, bytes_of, item_json, json_bytes
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError
from quorate.text import visible
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.kv_api import commands
lazy from quorate.cluster.kv_api.commands import SortKey
lazy from quorate.cluster.kv_api.results import KeyValue, RangeResult

_SORT_KEYS: dict[str, SortKey] = {
    "key": "key",
    "version": "version",
    "created": "create_revision",
    "modified": "mod_revision",
    "value": "value",
}
"""Maps the names of the attributes on the command line, which are those of `quorate txn`, to their names in the API."""


def _filter_option(name: str, condition: str) -> object:
    return typer.Option(name, min=0, metavar="N", help=f"List only the keys that were {condition} this revision.", show_default=False)


@common_options()
def list_range(
    invocation: Invocation,
    prefix: Annotated[
        str, typer.Argument(metavar="PREFIX", show_default=False, help="The prefix of the keys to list. Default: all keys.")
    ] = "",
    start: Annotated[
        str | None, typer.Option("--from", metavar="KEY", help="Start at this key (inclusive), instead of using a prefix.")
    ] = None,
    end: Annotated[str | None, typer.Option("--to", metavar="KEY", help="Stop before this key (exclusive).")] = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, metavar="N", help="The maximum number of keys to list. 0 means no limit.")
    ] = 0,
    revision: Annotated[
        int, typer.Option("--revision", min=0, metavar="N", help="List the keys as of this revision.", show_default=False)
    ] = 0,
    keys: Annotated[bool, typer.Option("--keys", "-k", help="Print only the keys, one per line.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Print only the number of keys.")] = False,
    reverse: Annotated[bool, typer.Option("--reverse", "-r", help="List the keys in descending order.")] = False,
    sort_by: Annotated[
        Literal["key", "version", "created", "modified", "value"],
        typer.Option("--sort-by", metavar="ATTRIBUTE", help="Sort by `key`, `version`, `created`, `modified` or `value`."),
    ] = "key",
    min_modified: Annotated[int, _filter_option("--min-modified", "last modified at or after")] = 0,
    max_modified: Annotated[int, _filter_option("--max-modified", "last modified at or before")] = 0,
    min_created: Annotated[int, _filter_option("--min-created", "created at or after")] = 0,
    max_created: Annotated[int, _filter_option("--max-created", "created at or before")] = 0,
    level: ConsistencyOption = "linearizable",
) -> None:
    """List keys and values in order, all at the same revision.

    The output is a table on a terminal, and `key TAB value` lines in a pipe. Exits with code 1 if no key matches.

    A range that is sorted by anything but the key, or filtered by revision, can have at most 10,000 keys.

    Examples:

    - `quorate range`
    - `quorate range jobs/ --limit 10`
    - `quorate range --from a --to m --keys`
    - `quorate range jobs/ --sort-by modified --reverse --limit 5`
    """
    if prefix and (start is not None or end is not None):
        raise UsageError("specify either a prefix or --from and --to, not both")
    filters = RevisionFilters(min_modified, max_modified, min_created, max_created)
    if count and any(filters):
        raise UsageError("--count counts all keys of the range, so it cannot be combined with a revision filter; use --keys instead")
    low, high = commands.prefix(bytes_of(prefix)) if prefix else (bytes_of(start or ""), bytes_of(end or ""))
    query = RangeQuery(low, high, limit, revision, keys, reverse, consistency(level), _SORT_KEYS[sort_by], filters)

    async def count_them(client: Client) -> int:
        found = await client.range(low, high, revision=revision, count_only=True, consistency=query.consistency)
        invocation.report({"revision": found.revision, "total": found.total, "more": False}, str(found.total))
        return found.total

    async def list_them(client: Client) -> int:
        listing = JsonListing(query) if invocation.json else Listing(query)
        try:
            async with aclosing(pages(client, query)) as replies:
                async for reply in replies:
                    listing.add(reply)
        except QuorateError as error:
            if not listing.item_count:
                raise
            raise HintedError(error, f"only {listing.item_count:,} of {listing.total:,} keys were listed; retry the command") from None
        listing.end()
        return listing.item_count

    work = count_them if count else list_them
    if not invocation.with_client(work, only_named=query.consistency is Consistency.LOCAL):
        raise ExitWith(Exit.NO)


class RevisionFilters(NamedTuple):
    """The bounds on the revisions of the listed keys. A bound of 0 means no bound."""

    min_mod_revision: int
    max_mod_revision: int
    min_create_revision: int
    max_create_revision: int


type _SortKey = SortKey  # A dataclass would resolve the lazy import, but it leaves an alias alone.


@dataclass(frozen=True, slots=True)
class RangeQuery:
    """A query for a range of keys, from `low` (inclusive) to `high` (exclusive). An empty `high` means no upper bound, and a `limit` of 0
    means no limit.
    """

    low: bytes
    high: bytes
    limit: int
    revision: int
    keys_only: bool
    descending: bool
    consistency: Consistency
    sort_by: _SortKey
    filters: RevisionFilters


async def pages(client: Client, query: RangeQuery) -> AsyncGenerator[RangeResult]:
    """Yields the result of the query page by page. All pages are read at the revision of the first page."""
    while True:
        page = await client.range(
            query.low,
            query.high,
            limit=query.limit,
            revision=query.revision,
            keys_only=query.keys_only,
            descending=query.descending,
            sort_by=query.sort_by,
            consistency=query.consistency,
            **query.filters._asdict(),
        )
        yield page
        if not page.more or not page.items or len(page.items) == query.limit:
            return
        last = page.items[-1].key
        query = replace(
            query,
            low=query.low if query.descending else last + b"\0",
            high=last if query.descending else query.high,
            limit=query.limit and query.limit - len(page.items),
            revision=query.revision or page.revision,
        )


class Listing:
    """Prints a range as text. With --keys, it prints only the keys. Otherwise it prints a table on a terminal, or tab-separated lines in a
    pipe.
    """

    def __init__(self, query: RangeQuery) -> None:
        self.query = query
        self.item_count = 0
        self.total: int | None = None
        """The number of keys in the whole range, as reported by the first page."""

    def add(self, page: RangeResult) -> None:
        if self.total is None:
            self.total = page.total
            self._begin(page)
        if page.items:
            self._print(page.items, is_first=not self.item_count)
        self.item_count += len(page.items)

    def _begin(self, page: RangeResult) -> None:
        """Prints any output that precedes the first items."""

    def _print(self, items: Sequence[KeyValue], *, is_first: bool) -> None:
        if self.query.keys_only:
            output.line("\n".join(visible(item.key) for item in items))
        elif sys.stdout.isatty():
            rows = [[str(item.mod_revision), visible(item.key), visible(item.value)] for item in items]
            output.line(output.plain_table([Column("REVISION", number=True), Column("KEY"), Column("VALUE")], rows, heading=is_first))
        else:
            output.line("\n".join(f"{visible(item.key)}\t{visible(item.value)}" for item in items))

    def end(self) -> None:
        if not self.item_count:
            output.error_line("no keys")


class JsonListing(Listing):
    """Prints a range as a single JSON document, page by page."""

    def _begin(self, page: RangeResult) -> None:
        # The total includes the keys that a filter omits, but a filtered range always arrives as a single page.
        more = page.more if any(self.query.filters) else 0 < self.query.limit < page.total
        head = json.dumps({"revision": page.revision, "total": page.total, "more": more})
        output.write(head.removesuffix("}") + ', "items": [')

    def _print(self, items: Sequence[KeyValue], *, is_first: bool) -> None:
        shown: list[Json] = [json_bytes("key", item.key) if self.query.keys_only else item_json(item) for item in items]
        output.write(("" if is_first else ", ") + ", ".join(map(json.dumps, shown)))

    def end(self) -> None:
        output.line("]}")


def add_to(app: typer.Typer) -> None:
    app.command("range", rich_help_panel="Keys")(list_range)
