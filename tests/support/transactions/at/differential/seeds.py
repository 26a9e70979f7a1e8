"""The differential test of AT mode as a generator of the seed runner.

The known differences in docs/internals/test-suite.md occur with seeds 1423 and 1803 on PostgreSQL, and 1181 and 1548 on MariaDB.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from quorate.testkit.databases.servers import running
from quorate.testkit.seed_runner.generator import Generator, Report, option
from tests.support import databases
from tests.support.transactions.at.differential.cases import Case
from tests.support.transactions.at.differential.corpus.reading import corpus
from tests.support.transactions.at.differential.oracle import Verdict, check, generalized
from tests.support.transactions.at.differential.statements import generate_case
from tests.support.transactions.at.differential.twins import open_twins

SERVERS = {"sqlite": None, **databases.KINDS, "mysql": databases.MySQL, "mysql8": databases.MySQL8}


class Run(NamedTuple):
    seed: int
    verdict: Verdict


@dataclass
class Statements(Generator[Run]):
    """Runs generated SQL statements in AT mode and in plain transactions, and compares the results and the data."""

    database: str = option("sqlite", "SQLite (the default), or a private database server", choices=list(SERVERS))
    driver: str = option("", "for example psycopg or aiomysql")
    corpus: str | None = option(
        None, "a seed is an index into the ordinary statements that contain TEXT", nargs="?", const="", metavar="TEXT"
    )
    plain: bool = option(False, "run plain transactions on both sides, which tests the test itself")
    brief: bool = option(False, "print a failure without its schema and statements")
    refused: bool = option(False, "print each refused statement, as --corpus always does")

    @property
    def batch_count(self) -> int:
        """A server takes long to create databases. In SQLite, a generated case can leave a stale schema for the next one."""
        return 1 if self.database == "sqlite" and self.corpus is None else 100

    def open(self, stack: ExitStack) -> None:
        kind = SERVERS[self.database]
        self._server = kind and stack.enter_context(running(kind))

    def prepare_worker(self) -> None:
        if not self.trace:
            logging.disable(logging.CRITICAL)  # Expected `mixed` outcomes and the drivers' warnings would bury the report.

    def cases(self, seeds: Sequence[int]) -> dict[int, Case]:
        kind = getattr(SERVERS[self.database], "kind", "sqlite")
        if self.corpus is None:
            return {seed: generate_case(kind, seed) for seed in seeds}
        return {index: case for index, case in enumerate(case for case in corpus(kind) if self.corpus in case.name) if index in seeds}

    def run(self, seeds: Sequence[int]) -> list[Run]:
        return self._check(self.cases(seeds))

    def _check(self, cases: Mapping[int, Case]) -> list[Run]:
        async def check_all(folder: Path) -> list[Run]:
            async with open_twins(folder, self._server, self.driver) as twins:
                return [Run(seed, await check(twins, case, is_plain=self.plain)) for seed, case in cases.items()]

        with TemporaryDirectory() as folder:
            return asyncio.run(check_all(Path(folder)))

    def shrink(self, run: Run) -> Run:
        """Omits each step without which the same kind of failure occurs."""
        for index in reversed(range(len(run.verdict.case.steps))):
            case = run.verdict.case
            [smaller] = self._check({run.seed: replace(case, steps=case.steps[:index] + case.steps[index + 1 :])})
            if generalized(smaller.verdict.failure) == generalized(run.verdict.failure):
                run = smaller
        return run

    def describe(self, run: Run) -> Report:
        verdict, is_corpus = run.verdict, self.corpus is not None
        case, refusals, errors = verdict.case, verdict.refusals, verdict.errors
        lines = [case.name if is_corpus or self.brief else str(case)] if verdict.failure or self.show else []
        if verdict.failure or self.refused or is_corpus:
            lines += [f"refused: {case.steps[index]}\n    {reason}" for index, reason in refusals.items()]
        if self.show or is_corpus:
            lines += [f"failed in both databases: {case.steps[index]}\n    {error}" for index, error in errors.items()]
        counts = Counter(f"refused: {generalized(reason)}" for reason in refusals.values())
        counts.update({"statements": len(case.steps), "refusals": len(refusals), "statements that failed in both databases": len(errors)})
        if verdict.outsider_outcome is not None:
            counts[f"outcome after an outsider: {verdict.outsider_outcome.value}"] = 1
        return Report(run.seed, generalized(verdict.failure), "\n".join(filter(None, [*lines, verdict.failure])), counts=counts)

    def summarize(self, counts: Mapping[str, int]) -> Mapping[str, float]:
        return counts and {**counts, "accepted percent": round(100 - 100 * counts["refusals"] / counts["statements"], 1)}
