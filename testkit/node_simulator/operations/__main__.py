"""Runs generated sequences of operator actions on simulated clusters, and describes each one that breaks a rule.

Example: python -m quorate.testkit.node_simulator.operations --first-seed 1000 --seeds 500 --jobs 2
"""

import argparse
import gc
import json
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, replace
from functools import partial

from quorate.clock import perf_counter
from quorate.testkit.node_simulator.operations.actions import ACTIONS, NODES_MAX
from quorate.testkit.node_simulator.operations.run import PROGRAM, generate, run, shrink
from quorate.testkit.node_simulator.settings import CONSENSUS


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seed", type=int, help="run only this seed, and print its actions even if it passes")
    parser.add_argument("--engine", choices=CONSENSUS, help="by default, the seeds take turns over all engines")
    parser.add_argument("--nodes", type=int, choices=range(1, NODES_MAX + 1), help="initial number of nodes")
    parser.add_argument("--actions", nargs="+", choices=ACTIONS, metavar="ACTION", help=f"use this sequence, of: {', '.join(ACTIONS)}")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    parser.add_argument("--shrink", action="store_true", help="omit the actions that a failure does not need")
    parser.add_argument("--trace", action="store_true", help="print a trace of every event")
    parser.add_argument("--json", action="store_true", help="print one JSON object for each seed")
    arguments = parser.parse_args()
    if min(arguments.seeds, arguments.jobs) < 1:
        parser.error(f"--seeds and --jobs must be at least 1, got {arguments.seeds} and {arguments.jobs}")
    return arguments


def main() -> int:
    """Returns exit code 0 if all seeds pass, and 1 otherwise."""
    arguments, began, failed = _parse(), perf_counter(), []
    seeds = range(arguments.first_seed, arguments.first_seed + arguments.seeds) if arguments.seed is None else [arguments.seed]
    plans = [
        replace(
            plan,
            engine=arguments.engine or plan.engine,
            nodes=arguments.nodes or plan.nodes,
            actions=tuple(arguments.actions or plan.actions),
        )
        for plan in map(generate, seeds)
    ]
    run_one = partial(run, trace=arguments.trace)
    with ProcessPoolExecutor(arguments.jobs) as pool:
        for found in pool.map(run_one, plans) if arguments.jobs > 1 else map(run_one, plans):
            result = shrink(found) if found.violation and arguments.shrink else found
            if result.violation:
                failed.append(result.plan.seed)
            if arguments.json:
                sys.stdout.write(f"{json.dumps(asdict(result))}\n")
            elif result.violation or arguments.trace or arguments.seed is not None:
                sys.stdout.write("\n".join([*result.log, f"{result}\n"]))
            sys.stdout.flush()
    if not arguments.json:
        sys.stdout.write(f"{len(plans)} seeds in {perf_counter() - began:.0f} s, {len(failed)} failed{f': {failed}' if failed else ''}\n")
    return 1 if failed else 0


if __name__ == "__main__":
    gc.freeze()
    sys.exit(main())
