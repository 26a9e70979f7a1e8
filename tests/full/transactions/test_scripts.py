"""The programs of scripts/transactions: each shows a problem on a naive coordinator, and what Quorate does about it."""

import re
import subprocess
import sys

import pytest

from tests.support.databases import PostgreSQL
from tests.support.paths import ROOT
from tests.support.waiting import doubling

pytestmark = [
    pytest.mark.skipif(PostgreSQL.program("postgres") is None, reason="postgres is not installed: apt-get install postgresql"),
]

FOLDER = ROOT / "scripts" / "transactions"
RUN_S = 120.0


def play(name: str, *words: str) -> dict[str, list[str]]:
    """The printed table: the cells of each row, keyed by the first cell."""
    done = subprocess.run([sys.executable, str(FOLDER / f"{name}.py"), *words], capture_output=True, text=True, timeout=RUN_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = [re.split(r" {2,}", line.strip()) for line in done.stdout.splitlines()]
    return {first: rest for first, *rest in rows if rest}


def test_a_lock_is_held_as_long_as_a_naive_payment_lasts_and_no_longer_than_a_deadline() -> None:
    """The script measures waits, which a busy machine distorts, so it is repeated with longer payments until they are in order."""
    for seconds in doubling(2, "the naive payment blocks longest, then the one with a deadline"):
        _, *rows = play("long_locks", "--seconds", f"{seconds}").values()
        naive_s, deadline_s, *others_s = (float(waited.removesuffix(" s")) for waited, _ in rows)
        if naive_s > deadline_s > max(others_s):
            break

    assert ["committed", "rolled back", "committed", "committed"] == [outcome for _, outcome in rows]


def test_an_unavailable_participant_receives_the_decision_later() -> None:
    output = play("second_phase", "--seconds", "1.5")

    assert [["1,000", "1,100", "1"], ["900", "1,100", "0"]] == [output["naive"], output["quorate"]]


def test_a_dead_coordinator_locks_rows_forever_unless_its_log_is_replicated() -> None:
    output = play("coordinator_dies", "--seconds", "1")

    assert ["longer than 1 s", "1,000", "1,000"] == output["naive"]
    assert not output["quorate"][0].startswith("longer")
    assert ["1,000", "1,000"] == output["quorate"][1:]


def test_every_mode_except_none_preserves_the_total() -> None:
    output = play("modes", "--seconds", "0.5")

    totals = {name: cells[2] for name, cells in output.items() if name != "MODE"}
    uncoordinated, messages = totals.pop("no coordination"), totals.pop("messages")
    assert ("1,900", "1,900", {"2,000"}) == (uncoordinated, messages, set(totals.values()))
