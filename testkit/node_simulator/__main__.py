"""Runs simulated clusters under faults, and prints one line for each failing seed followed by a summary.

Example: python -m quorate.testkit.node_simulator --seeds 100 --engine zab
"""

import argparse
import sys

from quorate.clock import perf_counter
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.verdict import Budget, Validity
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.run import run
from quorate.testkit.node_simulator.settings import CONSENSUS, swarm
from quorate.testkit.node_simulator.workload import MODEL

BUDGET = Budget(seconds=10)
"""The time limit for checking one history. Most histories take under a tenth of a second. A history that combines many uncertain writes
with range reads can take far longer.
"""


def main() -> int:
    """Returns exit code 0 if all seeds pass, 1 if any seed fails, and 2 if the checker could not decide a history."""
    parser = argparse.ArgumentParser(prog="python -m quorate.testkit.node_simulator", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--engine", choices=CONSENSUS, default="raft", help="consensus engine that the nodes run")
    parser.add_argument("--trace", action="store_true", help="print a trace of every event")
    arguments = parser.parse_args()
    write = sys.stdout.write
    began, failed, undecided, calls, virtual_ns = perf_counter(), 0, 0, 0, 0
    for seed in range(arguments.first_seed, arguments.first_seed + arguments.seeds):
        result = run(seed, swarm(seed, arguments.engine), check=lambda history: check(history, MODEL, BUDGET), trace=arguments.trace)
        for line in result.lines:
            write(f"{line}\n")
        if result.violation:
            failed += 1
            write(f"seed {seed}: {result.violation}\n  {result.replay}\n")
        elif result.verdict is not None and result.verdict.answer is Validity.UNKNOWN:
            undecided += 1
            write(f"seed {seed}: undecided: {result.verdict.reason}\n")
        calls, virtual_ns = calls + result.calls, virtual_ns + result.virtual_ns
    took = perf_counter() - began
    seconds = virtual_ns / SECOND
    write(f"{arguments.seeds} seeds, {failed} failed, {undecided} undecided; {calls} events in {seconds:.0f} virtual seconds, ")
    write(f"{calls / took:.0f} events and {seconds / took:.0f} virtual seconds per second\n")
    return 1 if failed else 2 if undecided else 0


if __name__ == "__main__":
    sys.exit(main())
