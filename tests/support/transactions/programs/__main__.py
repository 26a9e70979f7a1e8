"""Generates application programs, runs them, and compares their effects with the outcomes that they were given.

Violations are grouped by kind, and the smallest program of each group is printed. The exit status is 1 if there is a violation.

examples, from the root of the repository:
  python -m tests.support.transactions.programs simulator --first 1000 --count 5000 --shrink
  python -m tests.support.transactions.programs simulator --seed 1234 --shrink --journal
  python -m tests.support.transactions.programs mariadb --api django --count 300
"""

import argparse
import gc
import json
import logging
import sys
from collections import Counter, defaultdict
from contextlib import ExitStack

from quorate.testkit.databases.servers import KINDS, running
from tests.support.transactions.programs.campaign import Campaign, Verdict
from tests.support.transactions.programs.journal import What
from tests.support.transactions.programs.options import add_campaign_options, seeds_of
from tests.support.transactions.programs.real.runner import real_campaign
from tests.support.transactions.programs.simulated.runner import simulated_campaign
from tests.support.transactions.programs.syntax import Api

SEEDS_SHOWN_MAX = 8


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="programs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runner", choices=("simulator", "postgresql", "mariadb"), help="virtual time, or a private database server")
    parser.add_argument("--api", type=Api, choices=list(Api), default=Api.ASYNCIO, help="the API that programs use (default: asyncio)")
    add_campaign_options(parser)
    arguments = parser.parse_args()
    if arguments.runner == "simulator" and arguments.api is not Api.ASYNCIO:
        parser.error(f"--api {arguments.api} needs threads, which the simulator lacks; choose postgresql or mariadb")
    return arguments


def _campaign(arguments: argparse.Namespace, stack: ExitStack) -> Campaign:
    if arguments.runner == "simulator":
        return simulated_campaign()
    return real_campaign(stack.enter_context(running(KINDS[arguments.runner])), arguments.api, prints_logs=arguments.logs)


def _outcome(verdict: Verdict) -> str:
    return next(
        (each.detail for each in verdict.evidence.events if (each.id, each.what) == (verdict.program.id, What.REPORTED)), "no outcome"
    )


def main() -> int:
    arguments = _arguments()
    logging.disable(logging.NOTSET if arguments.logs else logging.CRITICAL)
    gc.set_threshold(50_000)
    groups: dict[str, list[Verdict]] = defaultdict(list)
    outcomes: Counter[str] = Counter()
    with ExitStack() as stack, _campaign(arguments, stack) as campaign:
        for verdict in campaign.run(seeds_of(arguments)):
            outcomes[_outcome(verdict)] += 1
            if verdict.violations:
                groups[verdict.violations[0].group].append(verdict)
            elif arguments.seed and not arguments.json:
                print(campaign.describe(verdict, with_journal=arguments.journal))
        seeds = {group: [each.seed for each in groups[group]] for group in sorted(groups)}
        for group in () if arguments.json else seeds:
            print(f"== {group} ({len(seeds[group])}; seeds {' '.join(map(str, seeds[group][:SEEDS_SHOWN_MAX]))})")
            verdict = min(groups[group], key=lambda each: len(list(each.program.walk())))
            verdict = campaign.shrunk(verdict, group) if arguments.shrink else verdict
            print(campaign.describe(verdict, with_journal=arguments.journal), end="\n\n", flush=True)
    if arguments.json:
        print(json.dumps({"programs": outcomes.total(), "outcomes": outcomes, "violations": seeds}))
    else:
        counts = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common())
        print(f"{outcomes.total()} programs ({counts}): {sum(map(len, seeds.values()))} with violations")
    return 1 if groups else 0


if __name__ == "__main__":
    sys.exit(main())
