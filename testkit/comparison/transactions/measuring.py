"""One run of `quorate compare --transactions`: starts PostgreSQL and three nodes, and measures each transaction mode in turn."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from random import Random

import uvloop

from quorate.quantiles import quantile
from quorate.testkit.closed_loop import LoadDriver, Requests
from quorate.testkit.comparison.live import Plan, ShowProgress
from quorate.testkit.comparison.load import WARM_S
from quorate.testkit.comparison.measurements import of
from quorate.testkit.comparison.results import Results
from quorate.testkit.comparison.transactions.observations import ACCOUNTS, AccountObserver
from quorate.testkit.comparison.transactions.rows import ABOUT, IN_FLIGHT, claims, never
from quorate.testkit.comparison.transactions.transfers import KINDS, Transfers
from quorate.testkit.databases.servers import PostgreSQL, Server, running
from quorate.testkit.demo import temporary_cluster
from quorate.testkit.machine import facts
from quorate.transactions.application.api.coordinator import Coordinator

OBSERVED_TRANSFERS = 10
"""The number of transfers that are observed in each mode. During these transfers, a separate connection polls for locks and inconsistent
totals.
"""


def measure(plan: Plan, show: ShowProgress) -> Results:
    """Runs all measurements, which takes several minutes. Progress is reported by calling `show` with the fraction of the work that is
    complete.
    """
    show(0.0, "starting PostgreSQL and three nodes")
    with running(PostgreSQL, is_synced=True) as server, temporary_cluster() as cluster:
        return uvloop.run(Run(plan, show, cluster.endpoints, server).run())


class Run:
    def __init__(self, plan: Plan, show: ShowProgress, endpoints: str, server: Server) -> None:
        self._plan = plan
        self._show = show
        self._endpoints = endpoints
        self._server = server
        self._observers: dict[str, AccountObserver] = {}
        """The observer of each mode. Each mode has its own two databases."""
        self._rng = Random(0)
        self._steps = len(KINDS) * (plan.rounds * len(IN_FLIGHT) + 1 + plan.trials)
        self._done = 0
        self._samples: dict[tuple[str, str], list[float]] = {}
        """The samples, by row and mode."""

    async def run(self) -> Results:
        results = Results(tuple(KINDS), facts=facts(), about=ABOUT, judges=(claims,))
        results.facts["live"] = (
            f"{self._plan.rounds} rounds of {self._plan.seconds:g} s per cell, "
            f"{OBSERVED_TRANSFERS} observed transfers, {self._plan.trials} crashes"
        )
        async with AsyncExitStack() as entered:
            for name in KINDS:
                self._observers[name] = await entered.enter_async_context(aclosing(await AccountObserver.create(self._server)))
            await self._measure_without_crashes()
            await self._measure_crashes(results)
        for (row, kind), samples in self._samples.items():
            results.put(row, kind, of(samples))
        return results

    async def _measure_without_crashes(self) -> None:
        coordinator = Coordinator(self._endpoints, service="benchmark")
        kinds = {name: kind(coordinator, *self._observers[name].urls) for name, kind in KINDS.items()}
        async with coordinator:
            serving = [asyncio.create_task(kind.serve()) for kind in kinds.values()]
            for round_ in range(self._plan.rounds):
                for in_flight in IN_FLIGHT:
                    for name, transfers in kinds.items():
                        self._step(f"round {round_ + 1}: {name}, {in_flight} in flight")
                        await self._load(transfers, in_flight)
            for name, transfers in kinds.items():
                self._step(f"observing {name} transfers")
                for _ in range(OBSERVED_TRANSFERS):
                    self._add("transfer.locked", name, await self._observers[name].locked_ms(transfers.move(0, 1)))
                    self._add("transfer.wrong", name, await self._observers[name].seen_ms(transfers.move(0, 1)))
            for task in serving:
                task.cancel()
            await asyncio.gather(*serving, return_exceptions=True)

    async def _load(self, transfers: Transfers, in_flight: int) -> None:
        """Measures concurrent transfer loops. `in_flight` is the number of loops. Each loop has its own accounts, so the loops do not block
        each other.
        """

        def moves(accounts: range) -> Requests:
            return iter(lambda: transfers.move(self._rng.choice(accounts), 1), None)

        driver = LoadDriver()
        loops = (driver.repeat(moves(range(first, ACCOUNTS, in_flight))) for first in range(in_flight))
        await driver.measure(loops, self._plan.seconds, warm_s=WARM_S, drain=True)
        self._add(f"transfer.rate.{in_flight}", transfers.name, driver.rate())
        for fraction, name in ((0.5, "p50"), (0.99, "p99")):
            self._add(f"transfer.{name}.{in_flight}", transfers.name, quantile(driver.latencies_ms(), fraction))

    async def _measure_crashes(self, results: Results) -> None:
        for name, observer in self._observers.items():
            wrong = []
            for trial in range(self._plan.trials):
                self._step(f"{name}, kill -9 number {trial + 1}")
                took_ms, cents = await observer.after_crash_ms(self._endpoints, name)
                if took_ms is None:
                    wrong.append(cents)
                    break
                self._add("crash.ms", name, took_ms)
            if wrong:
                results.put("crash.never", name, never(trial + 1, wrong))

    def _step(self, words: str) -> None:
        self._show(self._done / self._steps, words)
        self._done += 1

    def _add(self, row: str, kind: str, sample: float) -> None:
        self._samples.setdefault((row, kind), []).append(sample)
