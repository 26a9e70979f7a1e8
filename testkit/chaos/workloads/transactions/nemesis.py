"""Kills and pauses application processes, workers and database servers at times derived from the seed. Cluster nodes are not affected."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from random import Random

from quorate.tasks import run_to_completion
from quorate.testkit.chaos.record import FaultBand
from quorate.testkit.chaos.workloads.transactions.processes import ApplicationProcess
lazy from quorate.testkit.databases.servers import Server

FAULT_DURATION_S = (0.2, 3.0)
"""The minimum and maximum duration of a fault. A fault can be shorter or longer than a transaction's timeout."""
PAUSE_S = (0.2, 2.0)
"""The minimum and maximum time between two faults."""


class Nemesis:
    """Kills or pauses one application or database server at a time, independently of the faults on the cluster's nodes."""

    def __init__(
        self,
        applications: Sequence[ApplicationProcess],
        servers: Mapping[str, Server],
        rng: Random,
        now_ms: Callable[[], float],
        report_progress: Callable[[str], None],
    ) -> None:
        """Creates a nemesis. `servers` holds the database servers that the run started, keyed by database name."""
        self._applications = applications
        self._servers = servers
        self._rng = rng
        self._now_ms = now_ms
        self._report_progress = report_progress
        self.bands: list[FaultBand] = []

    async def run(self, duration_s: float) -> None:
        """Injects faults for `duration_s`. When this method returns or is cancelled, all processes are running again."""
        loop, rng = asyncio.get_running_loop(), self._rng
        until = loop.time() + duration_s
        while True:
            await asyncio.sleep(min(rng.uniform(*PAUSE_S), max(0.0, until - loop.time())))
            for_s = rng.uniform(*FAULT_DURATION_S)
            if loop.time() + for_s > until:
                return
            is_kill = rng.random() < 0.6
            if self._servers and rng.random() < 0.4:
                name = rng.choice(list(self._servers))
                await self._fault_server(name, self._servers[name], for_s, is_kill=is_kill)
            else:
                await self._fault_application(rng.choice(self._applications), for_s, is_kill=is_kill)

    async def _fault_application(self, application: ApplicationProcess, for_s: float, *, is_kill: bool) -> None:
        start_ms = self._begin(what := f"application {application.name}", for_s, is_kill=is_kill)
        try:
            if is_kill:
                await run_to_completion(application.kill())
            else:
                application.pause()
            await asyncio.sleep(for_s)
        finally:
            if is_kill:
                await run_to_completion(application.start())
            else:
                application.resume()
            self._end(what, start_ms, is_kill=is_kill)

    async def _fault_server(self, name: str, server: Server, for_s: float, *, is_kill: bool) -> None:
        start_ms = self._begin(what := f"database {name}", for_s, is_kill=is_kill)
        try:
            await run_to_completion(asyncio.to_thread(server.kill if is_kill else server.pause))
            await asyncio.sleep(for_s)
        finally:
            await run_to_completion(asyncio.to_thread(server.start if is_kill else server.resume))
            self._end(what, start_ms, is_kill=is_kill)

    def _begin(self, what: str, for_s: float, *, is_kill: bool) -> float:
        self._report_progress(f"{'kill' if is_kill else 'pause'} {what}, for {for_s:.1f} s")
        return self._now_ms()

    def _end(self, what: str, start_ms: float, *, is_kill: bool) -> None:
        kind = "kill" if is_kill else "pause"
        id = f"participant-{len(self.bands) + 1}"
        self.bands.append(FaultBand(id, kind, f"{kind} {what}", (), (), start_ms, self._now_ms(), {"processes": 1}))
