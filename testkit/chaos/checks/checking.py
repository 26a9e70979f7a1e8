"""Runs each checker in its own process, so that its memory and time are bounded and it does not block the run.

A checker that ends without a verdict counts as UNKNOWN, with the reason."""

import asyncio
import json
import sys
from collections.abc import Iterable
from pathlib import Path

from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.files import read
from quorate.testkit.checkers.verdict import Answer, Budget, Verdict
from quorate.testkit.reports import serialization

GRACE_S = 20.0
"""To start, read the history and print the verdict, in addition to the budget of the search."""


async def checked(history: Path, models: Iterable[str], budget: Budget) -> tuple[Verdict, ...]:
    """The verdict of each checker. They run one after another, because together they would slow each other and the cluster down."""
    return tuple([await _check(history, model, budget) for model in models])


async def _check(history: Path, model: str, budget: Budget) -> Verdict:
    command = [sys.executable, "-m", __name__, str(history), model, str(budget.seconds), str(budget.states_max)]
    child = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE)
    try:
        async with asyncio.timeout(budget.seconds + GRACE_S):
            written, problem = await child.communicate()
        return serialization.verdict_from_json(json.loads(written))
    except TimeoutError:
        return Verdict(model, Answer.UNKNOWN, f"the checker did not end within {budget.seconds + GRACE_S:g} s")
    except ValueError:
        last = problem.decode("utf-8", "replace").strip().rpartition("\n")[2]
        return Verdict(model, Answer.UNKNOWN, f"the checker ended with {child.returncode} and no verdict: {last[:300]}")
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()


def _main(history: str, model: str, seconds: str, states_max: str) -> None:
    verdict = check(read(history), model, Budget(float(seconds), int(states_max)))
    print(json.dumps(serialization.verdict_to_json(verdict)), flush=True)  # noqa: T201  # this process speaks with its parent so


if __name__ == "__main__":
    _main(*sys.argv[1:])
