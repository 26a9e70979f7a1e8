"""Forwards to `scripts/simulate statements`. Here, `--seeds` lists seeds instead of counting them, and `--corpus` runs the whole corpus.

Example: python -m tests.support.transactions.at.differential postgresql --seeds 0-1999
"""

import sys

from quorate.testkit.seed_runner.command import generator_of, main
from tests.support.generators import parser_of
from tests.support.transactions.at.differential.seeds import SERVERS


def _seeds(argument: str) -> list[int]:
    ranges = [part.split("-") for part in argument.split(",")]
    return [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]


if __name__ == "__main__":
    parser = parser_of("statements")
    parser.add_argument("database", choices=SERVERS)
    parser.add_argument("--seeds", type=_seeds, dest="listed", help="seeds and inclusive ranges, such as 3,10-19 (default: 0-99)")
    parser.set_defaults(seeds=None, workers=1, examples=sys.maxsize, json_parts=["summary"])
    options = parser.parse_args()
    seeds = options.listed if options.corpus is None else list(generator_of(options).cases(range(sys.maxsize)))
    sys.exit("no case matches the arguments" if seeds == [] else main(parser, options, seeds))
