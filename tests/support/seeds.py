"""Seeds of long campaigns: `--all` runs the first few, and `--exhaustive` the others too."""

from collections.abc import Iterable

import pytest

FIRST_COUNT = 2


def campaign_seeds(seeds: range, first_count: int = FIRST_COUNT) -> list[object]:
    """For `pytest.mark.parametrize`."""
    return [*seeds[:first_count], *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in seeds[first_count:])]


def first_in_gate(cases: Iterable[object], count: int = 1) -> list[object]:
    """For `pytest.mark.parametrize`: the gate runs the first `count` seeds or variants, and `--all` the others too."""
    return [case if index < count else pytest.param(case, marks=pytest.mark.full) for index, case in enumerate(cases)]
