"""Seeds of long campaigns: `--all` runs the first few, and `--exhaustive` the others too."""

from collections.abc import Iterable

import pytest

FIRST_COUNT = 2


def campaign_seeds(seeds: range, first_count: int = FIRST_COUNT) -> list[object]:
    """For `pytest.mark.parametrize`."""
    return [*seeds[:first_count], *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in seeds[first_count:])]


def first_in_gate(cases: Iterable[object]) -> list[object]:
    """For `pytest.mark.parametrize`: the gate runs the first seed or variant, and `--all` the others too."""
    first, *others = cases
    return [first, *(pytest.param(case, marks=pytest.mark.full) for case in others)]
