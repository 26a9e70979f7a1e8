"""Transaction programs as a generator of the seed runner.

With `--database simulator`, programs use the asyncio API. SQLite executes the SQL behind a simulated server with concurrent and prepared
transactions, and threads are tasks that cannot be cancelled.

With `postgresql` or `mariadb`, they can also use the `sync` and `django` APIs, in which a cancellation is a `KeyboardInterrupt` between two
statements. Schedules do not repeat on these servers.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from quorate.testkit.databases.servers import KINDS, running
from quorate.testkit.seed_runner.generator import Report, option
from tests.support.transactions.programs.campaign import Campaign, Verdict
from tests.support.transactions.programs.journal import What
from tests.support.transactions.programs.options import ProgramGenerator
from tests.support.transactions.programs.real.runner import real_campaign
from tests.support.transactions.programs.simulated.runner import simulated_campaign
from tests.support.transactions.programs.syntax import Api

DATABASES = ("simulator", "postgresql", "mariadb")


@dataclass
class Programs(ProgramGenerator[Verdict]):
    """Generates application programs, runs them, and compares their effects with the outcomes that they were given."""

    database: str = option("simulator", "virtual time (the default), or a private database server", choices=DATABASES)
    api: Api = option(Api.ASYNCIO, "the API that programs use (default: asyncio)", type=Api, choices=list(Api))
    batch_count = 200
    """Enough for the programs with the same fault to share the recovery from it."""

    def open(self, stack: ExitStack) -> None:
        if self.database == "simulator" and self.api is not Api.ASYNCIO:
            raise ValueError(f"--api {self.api} needs threads, which the simulator lacks; choose postgresql or mariadb")
        self._server = None if self.database == "simulator" else stack.enter_context(running(KINDS[self.database]))

    def _campaign(self) -> Campaign:
        return real_campaign(self._server, self.api, prints_logs=self.logs) if self._server else simulated_campaign()

    def run(self, seeds: Sequence[int]) -> Iterator[Verdict]:
        with self._campaign() as campaign:
            yield from campaign.run(seeds)

    def shrink(self, run: Verdict) -> Verdict:
        with self._campaign() as campaign:
            return campaign.shrunk(run, run.violations[0].group)

    def describe(self, run: Verdict) -> Report:
        outcomes = (each.detail for each in run.evidence.events if (each.id, each.what) == (run.program.id, What.REPORTED))
        text = self._campaign().describe(run, with_journal=self.journal or self.trace) if run.violations or self.show else ""
        return Report(run.seed, run.violations[0].group if run.violations else "", text, counts={next(outcomes, "no outcome"): 1})
