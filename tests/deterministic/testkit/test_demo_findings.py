"""A demonstration states a lesson only if the observed values bear it out."""

from quorate.testkit.demo import Finding, conclude


def test_a_lesson_that_was_not_observed_is_marked(capsys):
    conclude(Finding("Locks block.", "a wait of 3 s", True), Finding("Timeouts help.", "a wait of 9 s", False))

    expected = ["- Locks block.", "  Observed: a wait of 3 s.", "- NOT OBSERVED in this run: Timeouts help.", "  Observed: a wait of 9 s."]
    assert ["", "What this shows:", *expected] == capsys.readouterr().out.splitlines()
