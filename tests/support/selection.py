"""A pytest plugin that leaves out the tests marked `full` or `exhaustive` unless an option asks for them.

With the argument `keep=N`, a marker does not apply to N cases of a parametrized test.
"""

from collections import defaultdict

import pytest

OPTIONS = {"exhaustive": "--exhaustive", "full": "--all"}
"""The option of each marker. `exhaustive` comes first, so that the gate chooses among the cases of the full suite."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run the tests marked `full`, and those marked `every_engine` on two engines")
    parser.addoption("--exhaustive", action="store_true", help="with --all: run every seed, engine and combination of parameters")


def _most_varied(cases: list[pytest.Function], count: int) -> list[pytest.Function]:
    """Chooses the first case, and then each time the one that shares the fewest parameter values with those that are chosen."""
    chosen: list[pytest.Function] = []

    def overlap(case: pytest.Function) -> int:
        return sum(value is other.callspec.params[name] for other in chosen for name, value in case.callspec.params.items())

    for _ in cases[:count]:
        chosen.append(min((case for case in cases if case not in chosen), key=overlap))
    return chosen


def _marked(items: list[pytest.Item], marker: str) -> set[pytest.Item]:
    tests = defaultdict(list)
    for item in items:
        if counts := [mark.kwargs.get("keep", 0) for mark in item.iter_markers(marker)]:
            tests[item.nodeid.partition("[")[0], min(counts)].append(item)
    return {item for (_, count), cases in tests.items() for item in set(cases).difference(_most_varied(cases, count))}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for marker, option in OPTIONS.items():
        if not config.getoption(option):
            left_out = _marked(items, marker)
            config.hook.pytest_deselected(items=[item for item in items if item in left_out])
            items[:] = [item for item in items if item not in left_out]
