"""The `transactions-lists` workload, in which transactions read and append to lists in several groups of the cluster.

Each list reveals the order of its appends. From the reads, `quorate verify` determines whether the history is strictly serializable.
"""

from collections.abc import Mapping, Sequence
from random import Random

from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.transactions.processes import ApplicationProcess
from quorate.testkit.chaos.workloads.transactions.workload import GROUPS, TransactionsWorkload
from quorate.testkit.chaos.workloads.workload import Clock
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess, Recorder
from quorate.testkit.checkers.verdict import Verdict

LIST_COUNT = 12
"""The number of active lists per replication group. With this many lists, some transactions conflict, but most do not."""
STEPS_PER_GENERATION = 1_200
"""The number of reads and appends after which the workload switches to new lists. Each append rewrites a whole list, so lists must not grow
forever.
"""
STEPS_MAX = 3
LISTS = [(group, name) for group in GROUPS for name in range(LIST_COUNT)]

Step = tuple[str, str, int | None]
"""One step of a transaction, as (group name, list name, number to append). The number is None for a read."""


class ListsWorkload(TransactionsWorkload):
    """Runs list-append transactions across groups."""

    models = ("list-append",)

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._step_count = 0

    async def _request(self, application: ApplicationProcess, process: RecordedProcess, rng: Random) -> bool:
        steps: list[Step] = []
        for group, number in rng.sample(LISTS, rng.randint(1, STEPS_MAX)):
            self._step_count += 1
            steps.append((group, _list(self._step_count // STEPS_PER_GENERATION, number), self._step_count if rng.random() < 0.5 else None))
        await self._run(application, process, steps)
        return True

    async def _run(self, application: ApplicationProcess, process: RecordedProcess, steps: Sequence[Step]) -> Outcome:
        """Runs and records one transaction."""
        described = [("r" if number is None else "append", f"{group}/{name}", number) for group, name, number in steps]
        process.invoke("txn", None, tuple(described))
        is_write = any(number is not None for _, _, number in steps)
        outcome, result = await self._ask(application, "lists", steps, is_write=is_write)
        match outcome:
            case Outcome.OK:
                assert isinstance(result, list), result
                process.ok(
                    tuple((kind, name, tuple(seen) if kind == "r" else number) for (kind, name, number), seen in zip(described, result))
                )
            case Outcome.FAILED:
                process.fail(str(result))
            case _:
                process.unknown()
        return outcome

    async def _audit_data(self, within_s: float) -> str:
        """Reads every list, so that the checker can detect any acknowledged append that was lost."""
        application, process = self._applications[0], self._recorder.client()
        await application.wait_ready()
        for age in range(self._step_count // STEPS_PER_GENERATION + 1):
            steps = [(group, _list(age, number), None) for group, number in LISTS]
            if await self._run(application, process, steps) is not Outcome.OK:
                return "the lists could not be read"
        return ""

    def verdicts(self) -> Sequence[Verdict]:
        return self._verdicts("every transaction has ended, and nothing is left prepared.", {"places": self._places})


def _list(age: int, number: int) -> str:
    return f"{age}.{number}"
