"""The workload `transactions-lists`: transactions append numbers to lists in several groups of the cluster, and read them.

Each list tells the order of what was appended to it, so from what was read `quorate verify` finds out whether one order of all transactions
explains everything: strict serializability.
"""

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from random import Random

from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads.transactions.accounts import Bank
from quorate.testkit.chaos.workloads.transactions.groups import GroupBooks
from quorate.testkit.chaos.workloads.transactions.processes import ApplicationProcess
from quorate.testkit.chaos.workloads.transactions.workload import GROUPS, TransactionsWorkload
from quorate.testkit.chaos.workloads.workload import Clock
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.checkers.histories.recorder import RecordedProcess, Recorder
from quorate.testkit.checkers.verdict import Verdict

LIST_COUNT = 12
"""In each group at one time: few enough that transactions meet, and enough that most do not."""
STEPS_OF_A_LIST = 1_200
"""After so many steps of transactions there are new lists: each append writes a whole one, which must not grow for ever."""
STEPS_MAX = 3
PLACES = [(group, name) for group in GROUPS for name in range(LIST_COUNT)]

Step = tuple[str, str, int | None]
"""A group, a list, and the number that is appended; None to read it."""


class ListsWorkload(TransactionsWorkload):
    """See the top of this module."""

    models = ("list-append",)

    def __init__(self, load: Load, addresses: Mapping[str, str], recorder: Recorder, clock: Clock, seed: int) -> None:
        super().__init__(load, addresses, recorder, clock, seed)
        self._step_count = 0

    async def _open(self, running: AsyncExitStack) -> Bank:
        self._books += [GroupBooks(group, self._client, self._prefix) for group in GROUPS]
        return Bank(list(self._addresses.values()), {}, GROUPS, self._prefix)

    async def _request(self, application: ApplicationProcess, process: RecordedProcess, rng: Random) -> bool:
        steps: list[Step] = []
        for group, number in rng.sample(PLACES, rng.randint(1, STEPS_MAX)):
            self._step_count += 1
            steps.append((group, _list(self._step_count // STEPS_OF_A_LIST, number), self._step_count if rng.random() < 0.5 else None))
        await self._run(application, process, steps)
        return True

    async def _run(self, application: ApplicationProcess, process: RecordedProcess, steps: Sequence[Step]) -> Outcome:
        """One transaction, recorded."""
        told = [("r" if number is None else "append", f"{group}/{name}", number) for group, name, number in steps]
        process.invoke("txn", None, tuple(told))
        is_write = any(number is not None for _, _, number in steps)
        outcome, result = await self._ask(application, "lists", steps, is_write=is_write)
        match outcome:
            case Outcome.OK:
                assert isinstance(result, list), result
                process.ok(tuple((kind, name, tuple(seen) if kind == "r" else number) for (kind, name, number), seen in zip(told, result)))
            case Outcome.FAILED:
                process.fail(str(result))
            case _:
                process.unknown()
        return outcome

    async def _look_through(self, within_s: float) -> str:
        """Read every list: an append that was acknowledged and lost shows at the latest now."""
        application, process = self._applications[0], self._recorder.client()
        await application.wait_ready()
        for age in range(self._step_count // STEPS_OF_A_LIST + 1):
            steps = [(group, _list(age, number), None) for group, number in PLACES]
            if await self._run(application, process, steps) is not Outcome.OK:
                return "the lists could not be read"
        return ""

    def verdicts(self) -> Sequence[Verdict]:
        return self._judged("every transaction has ended, and nothing is left prepared.", {"places": ", ".join(GROUPS)})


def _list(age: int, number: int) -> str:
    return f"{age}.{number}"
