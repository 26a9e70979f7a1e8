"""Runs the ablations of the engines, at their recorded seeds or in search of new ones."""

from collections.abc import Iterable

from quorate.testkit.engine_simulator.ablations.row import STEPS, AblationRow
from quorate.testkit.engine_simulator.campaign import Result


def hunt(row: AblationRow, seeds: Iterable[int], steps: int = STEPS) -> Result | None:
    """The first of the seeds whose world breaks without the safeguard."""
    results = (row.run(seed, steps) for seed in seeds)
    return next((result for result in results if result.violation is not None), None)


def at_its_seed(row: AblationRow) -> Result:
    assert row.seed is not None, row
    return row.run(row.seed)
