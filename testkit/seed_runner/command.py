"""The command line of the seed runner: the options that all generators share, and the seeds that they select."""

import sys
from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import fields
from itertools import count, islice
from typing import Any

from quorate.clock import monotonic, unix_ms
from quorate.platforms import usable_core_count
from quorate.testkit.seed_runner.generator import Generator, flag
from quorate.testkit.seed_runner.search import FAILED, PASSED, UNDECIDED, search

SEED_COUNT = 100
SEED_TIMEOUT_S = 300
"""Far longer than any seed takes on a busy machine."""
EXAMPLE_COUNT = 3
"""One bug can fail thousands of seeds, and shrinking one of them takes many runs."""


def fresh_seed() -> int:
    """Returns the Unix time in milliseconds, for use as the first seed. Few generators run more than one seed per millisecond, so a later
    invocation does not repeat the seeds of an earlier one.
    """
    return unix_ms()


def until(seconds: float, seeds: Iterable[int]) -> Iterator[int]:
    """Yields the seeds until `seconds` have elapsed."""
    end = monotonic() + seconds
    for seed in seeds:
        if monotonic() >= end:
            return
        yield seed


def _at_least(minimum: int) -> Callable[[str], int]:
    def integer(text: str) -> int:
        if int(text) < minimum:
            raise ArgumentTypeError(f"must be at least {minimum}, got {text}")
        return int(text)

    return integer


def make_parser(kind: type[Generator[Any]], program: str, seed_count: int = SEED_COUNT) -> ArgumentParser:
    """Returns the parser of a generator's options. `program` is the command that starts it, with which replay commands begin."""
    epilog = (
        f"The exit code is {PASSED} if all seeds pass, {FAILED} if one fails, and {UNDECIDED} if one could not be judged. "
        f"Example: {program} --fresh --for 60 --shrink"
    )
    parser = ArgumentParser(program, description=kind.__doc__, epilog=epilog, conflict_handler="resolve")
    add, first, positive = parser.add_argument, parser.add_mutually_exclusive_group().add_argument, _at_least(1)
    first("--first-seed", type=_at_least(0), default=0, metavar="SEED", help="the first of consecutive seeds (default: 0)")
    first("--fresh", action="store_true", help="take the first seed from the clock, so that the seeds are new")
    add("--seeds", type=positive, metavar="COUNT", help=f"the number of seeds (default: {seed_count}, or as many as --for allows)")
    add("--seed", type=_at_least(0), action="append", help="run only this seed, and describe it even if it passes; can be repeated")
    add("--for", type=float, dest="seconds", help="start no new seeds after this long")
    add("--workers", "--jobs", type=positive, default=usable_core_count(), metavar="COUNT", help="processes (default: %(default)s)")
    add("--seed-timeout", type=positive, default=SEED_TIMEOUT_S, metavar="SECONDS", help="a longer seed fails (default: %(default)s)")
    add("--examples", type=positive, default=EXAMPLE_COUNT, metavar="COUNT", help="failures to describe per kind (default: %(default)s)")
    add("--shrink", action="store_true", help="reduce a failure before describing it")
    add("--json", action="store_true", help="print a line of JSON for each run, and one for the summary")
    for each in fields(kind):
        add(flag(each.name), default=each.default, **each.metadata)
    parser.set_defaults(kind=kind, program=program, seed_count=seed_count, json_parts=("runs", "summary"))
    return parser


def generator_of(options: Namespace) -> Generator[Any]:
    generator: Generator[Any] = options.kind(**{each.name: getattr(options, each.name) for each in fields(options.kind)})
    generator.show |= generator.trace or bool(options.seed)
    return generator


def seeds_of(options: Namespace) -> Iterable[int]:
    seeds: Iterable[int] = count(options.first_seed) if options.seed is None else options.seed
    if options.seed is None and (options.seeds or options.seconds is None):
        seeds = islice(seeds, options.seeds or options.seed_count)
    return seeds if options.seconds is None else until(options.seconds, seeds)


def main(parser: ArgumentParser, options: Namespace | None = None, seeds: Iterable[int] | None = None) -> int:
    """Runs the seeds that the command line selects, unless options or seeds are given, and returns the exit code."""
    options = options or parser.parse_args()
    if options.fresh:
        options.first_seed = fresh_seed()
        sys.stderr.write(f"first seed: {options.first_seed}\n")
    generator = generator_of(options)
    with ExitStack() as stack:
        try:
            generator.open(stack)
        except ValueError as error:
            parser.error(str(error))
        return search(generator, seeds_of(options) if seeds is None else seeds, options)
