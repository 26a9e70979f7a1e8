"""Runs the differential test of AT mode on a private database server, and exits with 1 if a case fails.

The known differences in docs/internals/test-suite.md occur with seeds 1423 and 1803 on PostgreSQL, 1181 and 1548 on MariaDB, and 1277
after 1276 on SQLite.

examples, from the root of the repository:
  python -m tests.support.transactions.at.differential postgresql --seeds 0-1999
  python -m tests.support.transactions.at.differential mariadb --seeds 17 --show
  python -m tests.support.transactions.at.differential sqlite --corpus
"""

import argparse
import asyncio
import json
import logging
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

from tests.support import databases
from tests.support.transactions.at.differential.cases import Case
from tests.support.transactions.at.differential.corpus.reading import corpus
from tests.support.transactions.at.differential.oracle import Verdict, accepted_share, check, counted, failures
from tests.support.transactions.at.differential.statements import generate_case
from tests.support.transactions.at.differential.twins import open_twins

SERVERS = {"sqlite": None, **databases.KINDS, "mysql": databases.MySQL, "mysql8": databases.MySQL8}


def _seeds(argument: str) -> list[int]:
    ranges = [part.split("-") for part in argument.split(",")]
    return [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="differential", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("database", choices=SERVERS)
    parser.add_argument("--driver", default="", help="for example psycopg or aiomysql")
    parser.add_argument("--seeds", type=_seeds, default="0-99", help="seeds and inclusive ranges, such as 3,10-19 (default: 0-99)")
    parser.add_argument("--corpus", nargs="?", const="", metavar="TEXT", help="run the ordinary statements, or those that contain TEXT")
    parser.add_argument("--plain", action="store_true", help="run plain transactions on both sides, which tests the test itself")
    parser.add_argument("--brief", action="store_true", help="print a failure without its schema and statements")
    parser.add_argument("--show", action="store_true", help="print every case, and the errors that both databases raised")
    parser.add_argument("--refused", action="store_true", help="print each refused statement, as --corpus always does")
    parser.add_argument("--json", action="store_true", help="print only the summary, as JSON")
    return parser.parse_args()


def _print_case(verdict: Verdict, arguments: argparse.Namespace) -> None:
    case, is_corpus = verdict.case, arguments.corpus is not None
    if verdict.failure:
        print(f"=== {case.name}: {verdict.failure}" if arguments.brief or is_corpus else failures([verdict]), flush=True)
    elif arguments.show and not is_corpus:
        print(f"=== {case.name} passed\n{case}")
    for index, reason in verdict.refusals.items() if arguments.refused or is_corpus else ():
        print(f"refused: {'' if is_corpus else f'{case.name}: '}{case.steps[index]}\n    {reason}")
    for index, error in verdict.errors.items() if arguments.show or is_corpus else ():
        print(f"failed in both databases: {case.steps[index]}\n    {error}")


def _print_summary(verdicts: list[Verdict], is_json: bool) -> None:
    summary = {
        "cases": len(verdicts),
        "statements": sum(len(verdict.case.steps) for verdict in verdicts),
        "statements that failed in both databases": sum(len(verdict.errors) for verdict in verdicts),
        "refusals": counted(reason for verdict in verdicts for reason in verdict.refusals.values()),
        "outcomes after an outsider": counted(verdict.outsider_outcome.value for verdict in verdicts if verdict.outsider_outcome),
        "failures": counted(verdict.failure for verdict in verdicts if verdict.failure),
        "failed cases": ",".join(verdict.case.name.removeprefix("seed ")[:40] for verdict in verdicts if verdict.failure),
        "accepted percent": round(100 * accepted_share(verdicts), 1),
    }
    if is_json:
        print(json.dumps(summary))
        return
    for name, value in summary.items():
        print("\n".join([f"{name}:", *value]) if isinstance(value, list) else f"{name}: {value or 'none'}")


async def _run(cases: list[Case], server: databases.Server | None, arguments: argparse.Namespace) -> list[Verdict]:
    verdicts = []
    with tempfile.TemporaryDirectory() as folder:
        async with open_twins(Path(folder), server, arguments.driver) as twins:
            for case in cases:
                verdicts.append(await check(twins, case, is_plain=arguments.plain))
                if not arguments.json:
                    _print_case(verdicts[-1], arguments)
    return verdicts


def main() -> int:
    arguments = _arguments()
    if not arguments.show:
        logging.disable(logging.CRITICAL)  # Expected `mixed` outcomes and the drivers' warnings would bury the report.
    server_class = SERVERS[arguments.database]
    kind = server_class.kind if server_class else "sqlite"
    if arguments.corpus is None:
        cases = [generate_case(kind, seed) for seed in arguments.seeds]
    else:
        cases = [case for case in corpus(kind) if arguments.corpus in case.name]
    if not cases:
        sys.exit("no case matches the arguments")
    with databases.running(server_class, "") if server_class else nullcontext() as server:
        verdicts = asyncio.run(_run(cases, server, arguments))
    _print_summary(verdicts, arguments.json)
    return int(any(verdict.failure for verdict in verdicts))


if __name__ == "__main__":
    sys.exit(main())
