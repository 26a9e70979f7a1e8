"""Seeds of long campaigns: `--all` runs the first few, and `--exhaustive` the others too."""

import pytest

FIRST_COUNT = 2


def campaign_seeds(seeds: range, first_count: int = FIRST_COUNT) -> list[object]:
    """For `pytest.mark.parametrize`."""
    return [*seeds[:first_count], *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in seeds[first_count:])]
