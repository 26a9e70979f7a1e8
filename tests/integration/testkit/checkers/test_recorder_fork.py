"""A forked child cannot record under the identity of its parent."""

from collections.abc import Callable
from pathlib import Path

import pytest

from quorate.testkit.checkers.histories.recorder import Recorder
from tests.support.forks import in_child


class Clock:
    def __init__(self) -> None:
        self.ns = 0

    def __call__(self) -> int:
        self.ns += 1000
        return self.ns


@pytest.mark.parametrize("name", ["history", None])
def test_a_forked_child_cannot_record_under_the_parents_process_numbers(tmp_path: Path, name: str | None) -> None:
    recorder = Recorder(name and tmp_path / name, now_ns=Clock())

    assert ["OSError", True] == in_child(lambda: error_of(lambda: recorder.client().invoke("put", "x", "1")))
    recorder.client().invoke("get", "x")
    assert ["get"] == [each.function for each in recorder.history().operations]


def error_of(work: Callable[[], object]) -> tuple[str, bool]:
    with pytest.raises(OSError) as raised:
        work()
    return raised.type.__name__, "create a new one in the child" in str(raised.value)
