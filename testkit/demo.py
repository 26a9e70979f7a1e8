"""Support for the demonstration programs in scripts/: a temporary cluster, argument parsing, waits, output and exit codes."""

import argparse
import asyncio
import sys
import textwrap
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from quorate.cluster.local import LocalCluster
from quorate.errors import QuorateError, Unavailable

INTERRUPTED_EXIT_CODE = 130
WAIT_S_MAX = 120.0
"""Far longer than any step of a demonstration takes, even on a busy machine."""
POLL_S = 0.02
WIDTH = 100
"""The width of prose, which is that of the widest tables."""


class Finding(NamedTuple):
    """A lesson of a demonstration, the values that were observed, and whether those values bear the lesson out."""

    lesson: str
    evidence: str
    holds: bool


@contextmanager
def temporary_cluster(**options: Any) -> Iterator[LocalCluster]:
    """Yields a cluster that is ready for clients, and removes it afterwards. The options are those of `LocalCluster.create`."""
    with TemporaryDirectory(prefix="quorate-") as folder, LocalCluster.create(Path(folder) / "cluster", **options) as cluster:
        cluster.start()
        cluster.wait_ready()
        yield cluster


def argument_parser(description: str | None, **defaults: float) -> argparse.ArgumentParser:
    """Returns a parser with one option for each keyword argument. Each option has the type of its default."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=type(default), default=default, help=f"default: {default}")
    return parser


def run[T](program: Coroutine[object, object, T], *, error_exit_code: int = 1) -> T:
    """Runs the program and returns its result. On Ctrl-C or a QuorateError, the process exits without a traceback."""
    try:
        return asyncio.run(program)
    except KeyboardInterrupt, asyncio.CancelledError:
        sys.exit(INTERRUPTED_EXIT_CODE)
    except QuorateError as error:
        sys.stderr.write(f"error: {error.message}\n")
        sys.exit(error_exit_code)


async def until(condition: Callable[[], bool | Awaitable[bool]], what: str) -> None:
    """Polls `condition` until it holds. After `WAIT_S_MAX`, raises `Unavailable` with a message that ends in "waiting for `what`"."""
    try:
        async with asyncio.timeout(WAIT_S_MAX):
            while True:
                result = condition()
                if await result if isinstance(result, Awaitable) else result:
                    return
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise Unavailable(f"timed out after {WAIT_S_MAX:g} s waiting for {what}") from None


def table(*rows: Sequence[str]) -> None:
    """Prints the rows in aligned columns. The first row is the heading."""
    widths = [max(map(len, column)) for column in zip(*rows)]
    sys.stdout.writelines("  ".join(map(str.ljust, row, widths)).rstrip() + "\n" for row in rows)
    sys.stdout.flush()


def introduce(text: str) -> None:
    """Prints the paragraph that explains the set-up, followed by an empty line."""
    sys.stdout.write(f"{textwrap.fill(text, WIDTH, break_on_hyphens=False)}\n\n")
    sys.stdout.flush()


def conclude(*findings: Finding) -> None:
    """Prints what the run has shown. A lesson that the observed values contradict is marked, and is never stated as a fact."""
    sys.stdout.write("\nWhat this shows:\n")
    for lesson, evidence, holds in findings:
        for text, indent in (lesson if holds else f"NOT OBSERVED in this run: {lesson}", "- "), (f"Observed: {evidence}.", "  "):
            sys.stdout.write(textwrap.fill(text, WIDTH, initial_indent=indent, subsequent_indent="  ", break_on_hyphens=False) + "\n")
    sys.stdout.flush()
