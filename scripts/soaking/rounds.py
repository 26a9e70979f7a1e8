"""The faults and the load of one round of the preset `mixed`.

The recorded workloads run at the same time, each with its own history. The application works exactly while they do, because the replicas
can be compared only when the cluster is quiet.
"""

import asyncio
import json
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from subprocess import PIPE

from quorate import Unavailable
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.checks.checking import run_checkers
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.chaos.scenario import Load, Scenario, ScenarioStep
from quorate.testkit.chaos.workloads import KEYS, named
from quorate.testkit.chaos.workloads.load import KeysWorkload
from quorate.testkit.chaos.workloads.workload import Workload
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity, Verdict
from soaking.application import AUDIT_S, Audit
from soaking.keys import BUDGET, LOAD, keys_workload

LOADS = {
    KEYS: LOAD,
    "etcd": Load(clients=6, rate=50),
    "locks": Load(clients=4, rate=10, keys=2),
    "semaphores": Load(clients=5, rate=10, keys=1),
    "queues": Load(clients=4, rate=10, keys=2),
}
"""Together with the application, these loads leave part of two cores free, so that a stall is not caused by the machine."""
RESTARTED = ("n2", "n3")
"""The nodes that are restarted throughout the run."""
RESTARTING_FAULT = re.compile(
    r"(kill|stop|restart|full-disk|fail-disk|flip-bit|shorten-log|roll-back-disk|clone|wipe-disk|remove|learner|corrupt-state) \S+"
)
REJOINING_FAULT = re.compile(r"\b(flip-bit|shorten-log|roll-back-disk|clone|wipe-disk|remove|learner) ")
"""The faults after which a node can take a new member number."""


def scenario_of(number: int, *, spares_a_node: bool, may_rejoin: bool = True) -> Scenario:
    """Returns the scenario of a round. Of every six rounds, one has rolling restarts and one has membership changes."""
    everything = replace(scenario_files.named("everything"), name="random faults", load=LOADS[KEYS])
    nodes = RESTARTED if spares_a_node else ("n1", *RESTARTED)
    if number % 6 == 2 or (number % 6 == 5 and may_rejoin):
        name, verbs = ("rolling restarts", ["stop"] * 3) if number % 6 == 2 else ("membership changes", ["remove", "learner", "wipe-disk"])
        steps = tuple(ScenarioStep(parse(f"{verb} {node}"), f"{verb} {node}", for_s=1, after_s=3) for verb, node in zip(verbs, nodes))
        return replace(everything, name=name, schedule=steps, random=None)
    assert everything.random is not None
    texts = [text for text, _ in everything.random.faults if may_rejoin or not REJOINING_FAULT.search(text)]
    if spares_a_node:
        texts = [RESTARTING_FAULT.sub(rf"\1 {node}", text) for text in texts for node in nodes]
    return replace(everything, random=replace(everything.random, faults=tuple((text, parse(text)) for text in texts)))


class ApplicationProcess:
    """Controls application.py, which runs in a separate process so that the histories do not count as its memory."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self.pid, self._commands, self._replies, self._log = process.pid, process.stdin, process.stdout, log

    @classmethod
    @asynccontextmanager
    async def running(cls, log: Path, *arguments: str) -> AsyncIterator[ApplicationProcess]:
        with log.open("wb") as errors:
            command = [sys.executable, "-P", "-m", "soaking.application", *arguments]
            process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=errors)
        try:
            application = cls(process, log)
            if not await application._replies.readline():
                raise Unavailable(f"the application did not start; see {log}")
            yield application
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    def send(self, command: str) -> None:
        self._commands.write(f"{command}\n".encode())

    async def audit(self) -> Audit:
        self.send("audit")
        try:
            return Audit(*json.loads(await asyncio.wait_for(self._replies.readline(), 2 * AUDIT_S)))
        except TimeoutError, ValueError:
            return Audit([f"The application has crashed or hangs; see {self._log}."], {}, 0, 0)


def mixed_workload(cluster: LocalCluster, application: ApplicationProcess, folder: Path, operations: Counter[str]) -> type[KeysWorkload]:
    """Returns a workload that writes its histories to `folder`, and counts its acknowledged operations in `operations`."""

    class MixedWorkload(keys_workload(operations)):
        async def __aenter__(self) -> KeysWorkload:
            self._others: dict[str, Workload] = {}
            self._verdicts: list[Verdict] = []
            async with AsyncExitStack() as entered:
                for name in sorted(LOADS.keys() - {KEYS}):
                    kind = named(name)
                    addresses = {node: cluster.etcd_address(node) for node in cluster.names} if kind.uses_etcd_port else self._addresses
                    recorder = Recorder(folder / f"{name}.jsonl", now_ns=self._clock.now_ns, model=kind.models[0], facts=kind.facts())
                    workload = kind(LOADS[name], addresses, entered.enter_context(recorder), self._clock, self._seed)
                    self._others[name] = await entered.enter_async_context(workload)
                await super().__aenter__()
                self._entered = entered.pop_all()
            return self

        async def __aexit__(self, *_: object) -> None:
            async with self._entered:
                await super().__aexit__()
            for name, other in self._others.items():
                operations[name] = other.meter.acknowledged
                verdicts = await run_checkers(folder / f"{name}.jsonl", other.models, BUDGET)
                self._verdicts += [replace(verdict, reason=f"In {name}.jsonl: {verdict.reason}") for verdict in verdicts]
                if not operations[name]:
                    self._verdicts.append(Verdict(name, Validity.UNKNOWN, "No operation was acknowledged."))

        def start(self) -> None:
            super().start()
            application.send("start")
            for other in self._others.values():
                other.start()

        async def stop(self) -> None:
            application.send("stop")
            await asyncio.gather(super().stop(), *(other.stop() for other in self._others.values()))

        def check(self) -> None:
            super().check()
            for other in self._others.values():
                other.check()

        async def read_back(self, name: str, timeout_s: float) -> None:
            await super().read_back(name, timeout_s)
            for other in self._others.values():
                await other.read_back(name, timeout_s)

        def verdicts(self) -> Sequence[Verdict]:
            return *super().verdicts(), *self._verdicts

    return MixedWorkload
