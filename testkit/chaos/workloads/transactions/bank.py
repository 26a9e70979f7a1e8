"""The `transactions` workload, in which clients transfer money between accounts in SQL databases and in the cluster's replication groups.

- The accounts are audited at quiescent points, which are times at which no request is in progress. The run might not reach such a point
  while faults are active, but it must reach one at the end.
- If an application dies during a transfer, the outcome is determined and recorded at the next quiescent point.
"""

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from importlib.util import find_spec
from itertools import count
from random import Random
from string import digits
from tempfile import TemporaryDirectory
from typing import ClassVar

from quorate.errors import QuorateError
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.transactions.accounts import OPENING_BALANCE, account_names
from quorate.testkit.chaos.workloads.transactions.audit import Transfer
from quorate.testkit.chaos.workloads.transactions.processes import ApplicationProcess
from quorate.testkit.chaos.workloads.transactions.workload import TransactionsWorkload
from quorate.testkit.chaos.workloads.workload import Clock
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess, Recorder
from quorate.testkit.checkers.verdict import Verdict
lazy from quorate.testkit.chaos.workloads.transactions.databases import DatabaseLedger
lazy from quorate.testkit.databases import servers
lazy from quorate.testkit.databases.servers import KINDS

ADDRESSES = {"postgresql": "QUORATE_CHAOS_POSTGRESQL", "mariadb": "QUORATE_CHAOS_MARIADB"}
"""The environment variables that can hold the URL of a database on a server that is already running."""
SQLITE = "sqlite"
AMOUNT_MAX = 50
OVERDRAFT_SHARE, OVERDRAFT_AMOUNT = 0.05, 1_000_000
"""The fraction of transfers that no account can afford, and their amount. They make a participant vote no even without a fault."""
ROUND_S = 12.0
"""The interval between audits during the fault phase. The load pauses for each audit."""
QUIESCENCE_TIMEOUT_S = 20.0
"""How long an audit waits for all transactions to finish."""


def _databases() -> dict[str, str]:
    """Maps each available database to the URL of an existing server, or to an empty string if the run must start the server."""
    if find_spec("sqlalchemy") is None:
        return {}
    found = {}
    for name, variable in ADDRESSES.items():
        address = os.environ.get(variable, "")
        if address or KINDS[name].program(KINDS[name].binary) is not None:
            found[name] = address
    return found


class BankWorkload(TransactionsWorkload):
    """Transfers money between accounts in different participants, and audits the accounts at quiescent points."""

    models = ("bank",)
    read_share: ClassVar[float] = 0.04
    """The fraction of requests that read, and therefore lock, the balances of all accounts."""

    @classmethod
    def databases(cls) -> dict[str, str]:
        """Returns the databases in the form of `_databases`. Names that differ only in their final digits share a server."""
        return _databases()

    @classmethod
    def facts(cls) -> Mapping[str, object]:
        places = [*cls.databases(), *cls.groups]
        return {"initial": tuple((account, OPENING_BALANCE) for place in places for account in account_names(place))}

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._transfers: list[Transfer] = []
        """The transfers requested since the last audit."""
        self._numbers = count(1)
        self._audits = {"passed": 0, "not reached": 0}

    async def _open(self, running: AsyncExitStack) -> Mapping[str, str]:
        urls = await self._open_databases(running)
        await super()._open(running)
        for ledger in self._ledgers:
            running.push_async_callback(ledger.close)
            await ledger.open()
        return urls

    async def _open_databases(self, running: AsyncExitStack) -> dict[str, str]:
        """Starts the database servers if needed, and returns the URL of a dedicated database on each server."""
        found = {}
        for name, address in self.databases().items():
            kind, is_given = name.rstrip(digits), bool(address)
            if kind == SQLITE:
                address = f"sqlite+aiosqlite:///{running.enter_context(TemporaryDirectory(prefix='quorate-chaos-'))}/{name}.db"
            elif not is_given:
                if kind not in self._servers:
                    context = servers.running(servers.KINDS[kind])
                    self._servers[kind] = await asyncio.to_thread(context.__enter__)
                    running.push_async_callback(asyncio.to_thread, context.__exit__, None, None, None)
                address = self._servers[kind].url("", self._servers[kind].drivers[0])
            ledger = DatabaseLedger(name, address)
            if is_given:
                running.push_async_callback(ledger.drop)
            self._ledgers.append(ledger)
            found[name] = ledger.url
        return found

    async def _request(self, application: ApplicationProcess, process: RecordedProcess, rng: Random) -> bool:
        return await (self._read(application, process) if rng.random() < self.read_share else self._move(application, process, rng))

    async def _move(self, application: ApplicationProcess, process: RecordedProcess, rng: Random) -> bool:
        """Requests a transfer. Returns False if its outcome is not known yet."""
        places = rng.sample([ledger.name for ledger in self._ledgers], 2)
        source, target = (rng.choice(account_names(place)) for place in places)
        amount = OVERDRAFT_AMOUNT if rng.random() < OVERDRAFT_SHARE else rng.randint(1, AMOUNT_MAX)
        transfer = Transfer(next(self._numbers), source, target, amount)
        self._transfers.append(transfer)
        process.invoke("transfer", None, (source, target, transfer.amount))
        transfer.outcome, reason = await self._ask(
            application, "transfer", (transfer.number, source, target, transfer.amount), is_write=True
        )
        match transfer.outcome:
            case Outcome.OK:
                process.ok()
            case Outcome.FAILED:
                process.fail(str(reason))
            case _:
                transfer.process = process
        return transfer.process is None

    async def _read(self, application: ApplicationProcess, process: RecordedProcess) -> bool:
        process.invoke("read")
        outcome, result = await self._ask(application, "read", (), is_write=False)
        if outcome is Outcome.OK and isinstance(result, list):
            process.ok(tuple((str(account), int(balance)) for account, balance in result))
        else:
            # A read that returned no balances is recorded as failed, because it has no effect whatever its outcome.
            process.fail(str(result))
        return True

    # Quiescent points

    async def inject_faults(self, duration_s: float, report_progress: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + duration_s
        nemesis = self._nemesis(report_progress)
        while (left := until - loop.time()) > 0:
            await nemesis.run(min(left, ROUND_S))
            if until - loop.time() > ROUND_S / 2:
                await self.stop()
                report_progress(f"audit: {await self._audit_data(QUIESCENCE_TIMEOUT_S) or 'passed'}")
                self.start()

    async def _audit_data(self, within_s: float) -> str:
        """Audits the transfers that were requested since the last audit.

        Returns an empty string if the audit passed. Otherwise returns the violations, or the reason why the audit could not be done.
        """
        if left := await self._audit.unfinished(within_s):
            self._audits["not reached"] += 1
            return f"quiescence was not reached within {within_s:g} s: {left}"
        try:
            await self._record_balances()
            problems = await self._audit.check(self._transfers)
        except QuorateError as error:
            self._audits["not reached"] += 1
            return f"the audit could not be completed: {error.message}"
        self._transfers.clear()
        self._audits["passed"] += not problems
        self._problems += problems
        return "; ".join(problems[:3])

    async def _record_balances(self) -> None:
        """Records a read at quiescence, from which the `bank` check verifies every balance even if the clients never read."""
        process = self._recorder.client()
        process.invoke("read")
        try:
            balances = [await ledger.balances() for ledger in self._ledgers]
        except BaseException as error:
            process.fail(str(error))
            raise
        process.ok(tuple(pair for each in balances for pair in each.items()))

    def verdicts(self) -> Sequence[Verdict]:
        places = self._places
        facts: dict[str, int | float | str] = {
            "mode": self.mode,
            "places": places,
            **{f"quiet moments {how}": count for how, count in self._audits.items()},
        }
        return self._verdicts(
            f"every {self.mode.upper()} transfer between {places} was atomic, and nothing is left prepared or locked.", facts
        )
