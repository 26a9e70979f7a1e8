"""The import paths of earlier releases lead to the current modules, and load nothing a second time."""

import pickle
import re
import sys
from importlib import import_module

import pytest

import quorate
from quorate._moved import MOVED
from tests.support.paths import ROOT

ROWS = re.findall(r"^\| `(quorate\S+)` \|(.*)\| `(\S+)` \|$", (ROOT / "docs/reference/compatibility.md").read_text("utf-8"), re.MULTILINE)


@pytest.mark.parametrize(("earlier", "names", "current"), ROWS, ids=[row[0] for row in ROWS])
def test_a_documented_path_gives_the_objects_of_the_current_one(earlier: str, names: str, current: str) -> None:
    assert earlier in MOVED
    for old, new in re.findall(r"`(\w+)`(?:, which is now `(\w+)`)?", names):
        assert getattr(import_module(earlier), old) is getattr(import_module(current), new or old)


@pytest.mark.parametrize("earlier", MOVED)
def test_an_old_path_is_the_current_module_or_a_package_that_forwards_to_it(earlier: str) -> None:
    old, current = import_module(earlier), import_module(MOVED[earlier])

    assert old is current or ([], dir(current)) == (old.__path__, dir(old))
    assert MOVED[earlier] == current.__name__ == current.__spec__.name


def test_an_internal_module_is_not_loaded_again_under_an_old_package() -> None:
    import_module("quorate.testkit.chaos.scenario")

    with pytest.raises(ModuleNotFoundError):
        import_module("quorate.cluster.chaos.scenario")
    assert "quorate.cluster.chaos.scenario" not in sys.modules


def test_a_star_import_of_an_old_package_gives_its_public_names() -> None:
    names: dict[str, object] = {}
    exec("from quorate.cluster.chaos import *", names)

    assert {"FaultInjector", "Injection", "parse"} <= names.keys()


def test_a_pickle_that_names_the_old_module_of_an_error_loads() -> None:
    assert quorate.Refused is pickle.loads(b"cquorate.cluster.wire.errors\nRefused\n.")
