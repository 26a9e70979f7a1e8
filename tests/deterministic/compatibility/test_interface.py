"""The interface that the manual shows is recorded in interface.txt, so that each change of it appears in a diff."""

import os
from pathlib import Path

import pytest

from quorate import BadRequest, txn
from tests.support.compatibility import describe_interface

RECORD = Path(__file__).with_name("interface.txt")
REMEDY = (
    "Run `QUORATE_REWRITE=1 scripts/test tests/deterministic/compatibility/test_interface.py` and review the diff. A change that can break "
    "a program needs its upgrade step in CHANGELOG.md. A new member that users should not call needs a leading underscore."
)


@pytest.mark.interpreted("inspects the source of Replica's base class")
def test_the_documented_interface_is_the_recorded_one():
    current = describe_interface()
    if os.environ.get("QUORATE_REWRITE"):
        RECORD.write_text(current, "utf-8")
    recorded_lines = set(RECORD.read_text("utf-8").splitlines())
    current_lines = set(current.splitlines())

    assert ([], []) == (sorted(recorded_lines - current_lines), sorted(current_lines - recorded_lines)), REMEDY


def test_txn_bounds_gives_a_range_or_the_range_of_a_prefix() -> None:
    assert (b"a", b"c") == txn.bounds("a", b"c", None)
    assert (b"app/", b"app0") == txn.bounds(start="", end="", prefix="app/")
    with pytest.raises(BadRequest, match="not both"):
        txn.bounds("a", "", "app/")
