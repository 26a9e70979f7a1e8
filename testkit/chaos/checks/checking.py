"""Runs each checker in a separate process, so that its memory and time are bounded and it does not block the run.

If a checker exits without a verdict, the result is UNKNOWN and includes the reason.
"""

import asyncio
import json
import sys
from collections.abc import Iterable
from pathlib import Path

from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.files import read
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.testkit.reports import serialization

GRACE_S = 20.0
"""The time allowed, in addition to the search budget, to start the process, read the history and print the verdict."""


async def run_checkers(history: Path, models: Iterable[str], budget: Budget) -> tuple[Verdict, ...]:
    """Returns the verdict of each checker. The checkers run one at a time, so that they do not compete for the CPU with each other or with
    the cluster.
    """
    return tuple([await _check(history, model, budget) for model in models])


async def _check(history: Path, model: str, budget: Budget) -> Verdict:
    command = [sys.executable, "-m", __name__, str(history), model, str(budget.seconds), str(budget.states_max)]
    child = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE)
    try:
        async with asyncio.timeout(budget.seconds + GRACE_S):
            written, problem = await child.communicate()
        return serialization.verdict_from_json(json.loads(written))
    except TimeoutError:
        return Verdict(model, Validity.UNKNOWN, f"the checker timed out after {budget.seconds + GRACE_S:g} s")
    except ValueError:
        last = problem.decode("utf-8", "replace").strip().rpartition("\n")[2]
        return Verdict(model, Validity.UNKNOWN, f"the checker exited with status {child.returncode} and no verdict: {last[:300]}")
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()


def _main(history: str, model: str, seconds: str, states_max: str) -> None:
    verdict = check(read(history), model, Budget(float(seconds), int(states_max)))
    print(json.dumps(serialization.verdict_to_json(verdict)), flush=True)  # noqa: T201  # The parent reads the verdict from stdout.


if __name__ == "__main__":
    _main(*sys.argv[1:])
