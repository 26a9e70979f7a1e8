"""Generates durable sagas, runs them under faults in virtual time, and checks their guarantees. The seed also selects the engine.

The first scenario with each kind of violation is printed. The exit status is 1 if there is a violation.

examples, from the root of the repository:
  python -m tests.support.transactions.programs.sagas --first 1000 --count 500
  python -m tests.support.transactions.programs.sagas --first 1000 --count 5 --sweep
  python -m tests.support.transactions.programs.sagas --seed 1234 --shrink --journal
"""

import argparse
import gc
import json
import logging
import sys
from collections import Counter, defaultdict

from tests.support.transactions.programs.options import add_campaign_options, seeds_of
from tests.support.transactions.programs.sagas.campaign import first_saga, run, shrunk, sweep
from tests.support.transactions.programs.sagas.generator import generate
from tests.support.transactions.programs.sagas.history import What


def main() -> int:
    parser = argparse.ArgumentParser(prog="sagas", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sweep", action="store_true", help="instead of random faults, inject each fault at each point of one saga")
    add_campaign_options(parser)
    arguments = parser.parse_args()
    logging.disable(logging.NOTSET if arguments.logs else logging.CRITICAL)
    gc.set_threshold(50_000)
    groups: defaultdict[str, list[int]] = defaultdict(list)
    counts: Counter[str] = Counter()
    for seed in seeds_of(arguments):
        for verdict in sweep(first_saga(seed)) if arguments.sweep else [run(generate(seed))]:
            gc.freeze()  # Each simulation ends with full collections, which can skip what has survived the previous ones.
            scenario, history = verdict.scenario, verdict.history
            fault_count = sum(each.point_index < len(history.points) for each in scenario.faults)
            counts.update(scenarios=1, faults=fault_count, runs=len(scenario.programs))
            counts.update({each.saga: each.value.value for each in history.events if each.what is What.OUTCOME}.values())
            if group := verdict.violations and verdict.violations[0].group:
                groups[group].append(seed)
            if not arguments.json and ((group and len(groups[group]) == 1) or (arguments.seed and not arguments.sweep)):
                shown = shrunk(verdict, group) if group and arguments.shrink else verdict
                print(shown.describe(with_journal=arguments.journal), end="\n\n", flush=True)
    if arguments.json:
        print(json.dumps({**counts, "violations": groups}))
    else:
        for group, seeds in groups.items():
            print(f"== {group} (seeds {' '.join(map(str, dict.fromkeys(seeds)))})")
        print(f"{', '.join(f'{count} {name}' for name, count in counts.items())}: {sum(map(len, groups.values()))} with violations")
    return 1 if groups else 0


if __name__ == "__main__":
    sys.exit(main())
