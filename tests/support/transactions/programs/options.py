"""The command-line options that the campaigns of transaction programs and of durable sagas share."""

import argparse
from collections.abc import Sequence


def add_campaign_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--count", type=int, default=500, help="the number of seeds (default: 500)")
    parser.add_argument("--seed", type=int, action="append", help="run only this seed, and print its program; can be repeated")
    parser.add_argument("--shrink", action="store_true", help="reduce each failing program before printing it")
    parser.add_argument("--journal", action="store_true", help="also print what each printed program has observed")
    parser.add_argument("--logs", action="store_true", help="print the warnings of Quorate and SQLAlchemy")
    parser.add_argument("--json", action="store_true", help="print only the summary, as JSON")


def seeds_of(arguments: argparse.Namespace) -> Sequence[int]:
    return arguments.seed or range(arguments.first, arguments.first + arguments.count)
