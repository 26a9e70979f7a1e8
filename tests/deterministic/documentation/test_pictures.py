"""The pictures in the manual match the runs that they are drawn from."""

import importlib
import sys

import pytest

from tests.support.documentation.pages import page
from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "scripts" / "primitives"))


@pytest.mark.parametrize("name", ["breakers", "hashing"])
def test_each_picture_matches_a_run(name: str) -> None:
    assert page(f"docs/images/{name}.svg") == importlib.import_module(f"{name}_picture").draw()


def test_the_rate_limit_picture_matches_a_run() -> None:
    assert page("docs/images/limits.svg") == f"{importlib.import_module('limits_picture').draw()}\n"
