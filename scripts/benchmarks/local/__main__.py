"""Runs all comparisons and prints each result as a line of JSON.

Run `python -m benchmarks.local ROUNDS` in the virtual environment that contains the libraries being compared.
"""

import json
import sys

import uvloop

from benchmarks.local import breakers, hashing, limiters
from benchmarks.local.comparison import run_comparison

COMPARISONS = [*limiters.COMPARISONS, *breakers.COMPARISONS, *hashing.COMPARISONS]


async def main(rounds: int) -> None:
    for comparison in COMPARISONS:
        for row in await run_comparison(comparison, rounds):
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1])))
