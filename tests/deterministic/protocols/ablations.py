"""Searches for seeds that detect ablations: `python -m tests.deterministic.protocols.ablations hunt raft [seeds [name ...]]`.

Copy the output into the engine's table in testkit/engine_simulator/ablations. Do this after changing the simulator or an engine, because
the seeds then produce different runs.
"""

import sys
from time import perf_counter

from quorate.testkit.engine_simulator.ablations import SEEDS_MAX, rows_of
from tests.support.protocols.ablation_report import hunt


def search(engine: str, seeds_max: int, wanted: list[str]) -> None:
    for row in rows_of(engine):
        if wanted and row.name not in wanted:
            continue
        began = perf_counter()
        result = hunt(row, range(seeds_max))
        took = perf_counter() - began
        if result is None or result.violation is None:
            print(f"{row.name}: none of {seeds_max} seeds missed it ({took:.0f} s)", flush=True)
            continue
        expected = "" if result.violation.invariant in row.invariants else "UNEXPECTED "
        print(f"{row.name}, {result.seed}, {result.events} events: {expected}{result.violation}"[:260], flush=True)


def main() -> None:
    match sys.argv[1:]:
        case ["hunt", engine, *rest]:
            search(engine, int(rest[0]) if rest else SEEDS_MAX, rest[1:])
        case _:
            print(__doc__)


if __name__ == "__main__":
    main()
