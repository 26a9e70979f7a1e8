"""A pytest plugin that leaves out the tests marked `interpreted` on the compiled build.

A file whose `pytestmark` line has the marker is not even imported there, so it may subclass a compiled class.
"""

import re
from pathlib import Path

import pytest

import quorate
from quorate.builds import build_name

MARKED_FILE = re.compile(r"^pytestmark = .*\bmark\.interpreted\(", re.MULTILINE)


class _OmittedModule(pytest.Module):
    def collect(self) -> list[pytest.Item]:
        return []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--compiled", action="store_true", help="fail unless the tests import the compiled build")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--compiled") and build_name() != "compiled":
        raise pytest.UsageError(f"the tests would import the interpreted source in {quorate.__path__[0]}; use scripts/test --compiled")


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> pytest.Module | None:
    if build_name() == "compiled" and MARKED_FILE.search(module_path.read_text("utf-8")):
        return _OmittedModule.from_parent(parent, path=module_path)
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    marked = {item: mark for item in items if (mark := item.get_closest_marker("interpreted"))}
    for item, mark in marked.items():
        if not any([*mark.args, mark.kwargs.get("reason")]):
            raise pytest.UsageError(f"{item.nodeid}: the marker `interpreted` needs a reason, such as the name that the test patches")
    if build_name() == "compiled":
        config.hook.pytest_deselected(items=list(marked))
        items[:] = [item for item in items if item not in marked]
