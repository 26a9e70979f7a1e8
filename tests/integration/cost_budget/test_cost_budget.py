"""Common operations stay within their recorded number of bytecodes. `QUORATE_REWRITE=1` records the current counts as the budget."""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.paths import ROOT

Costs = dict[str, dict[str, float]]
"""Bytecodes per operation, by load and function."""

BUDGET = Path(__file__).with_name(f"{sys.implementation.cache_tag}.json")
GROWTH_MAX = 0.02
FUNCTIONS_SHOWN = 5
REMEDY = "If the cost is justified, run `QUORATE_REWRITE=1 scripts/test tests/integration/cost_budget` and say why in the commit."


def counted() -> str:
    """Counts in a new interpreter, which inherits neither settings nor a coverage tracer from the environment."""
    environment = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ} | {"PYTHONHASHSEED": "0"}
    command = [sys.executable, "-m", "tests.support.bytecodes"]
    return subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def overruns(budget: Costs, costs: Costs) -> list[str]:
    lines = []
    for load, functions in costs.items():
        allowed, used = sum(budget[load].values()), sum(functions.values())
        if used > allowed * (1 + GROWTH_MAX):
            lines.append(f"{load}: {used:.0f} bytecodes instead of {allowed:.0f} ({used / allowed - 1:+.1%})")
            growth = Counter(functions) - Counter(budget[load])
            lines += [f"  {added:+.0f} {function}" for function, added in growth.most_common(FUNCTIONS_SHOWN)]
    return lines


def test_common_operations_stay_within_their_budget() -> None:
    output = counted()
    if os.environ.get("QUORATE_REWRITE"):
        BUDGET.write_text(output)
    costs, budget = json.loads(output), json.loads(BUDGET.read_text())

    assert list(budget) == [load for load, functions in costs.items() if functions]
    if lines := overruns(budget, costs):
        pytest.fail("\n".join([*lines, REMEDY]), pytrace=False)


@pytest.mark.full
def test_the_counts_repeat_exactly() -> None:
    assert json.loads(counted()) == json.loads(counted())
