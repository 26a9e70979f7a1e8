"""Prints one JSON row per line. Run `python -m benchmarks.local ROUNDS` in the environment that contains the libraries."""

import json
import sys

import uvloop

from benchmarks.local import breakers, hashing, limiters
from benchmarks.local.contest import hold

CONTESTS = [*limiters.CONTESTS, *breakers.CONTESTS, *hashing.CONTESTS]


async def main(rounds: int) -> None:
    for contest in CONTESTS:
        for row in await hold(contest, rounds):
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1])))
