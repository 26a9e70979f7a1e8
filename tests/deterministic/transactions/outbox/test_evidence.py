"""Tests which orders of successes and failures make the relay blame a message for an unclassified error."""

from quorate.transactions.application.outbox.evidence import SUSPECT_COUNT_MAX, Batch, Cause, FailureClassifier


def fail(evidence: FailureClassifier, *ids: str) -> list[Cause]:
    batch = Batch(len(ids))
    return [evidence.on_failed(id, batch, evidence.begin()) for id in ids]


def publish(evidence: FailureClassifier, id: str) -> None:
    evidence.on_published(id, Batch(1), evidence.begin())


def test_a_late_answer_to_an_earlier_attempt_singles_out_no_message() -> None:
    evidence, batch = FailureClassifier(attempts=3), Batch(3)
    slow = evidence.begin()
    for id in "ab":
        evidence.on_failed(id, batch, evidence.begin())
    evidence.on_published("slow", batch, slow)
    fail(evidence, "a", "b")

    assert [Cause.OUTAGE, Cause.OUTAGE] == fail(evidence, "a", "b")


def test_a_short_recovery_costs_each_message_one_attempt() -> None:
    evidence = FailureClassifier(attempts=3)
    fail(evidence, "a", "b")
    publish(evidence, "c")

    assert [[Cause.MESSAGE] * 2, [Cause.OUTAGE] * 2] == [fail(evidence, "a", "b") for _ in range(2)]


def test_a_message_that_was_singled_out_is_not_blamed_while_others_fail_too() -> None:
    evidence, batch = FailureClassifier(attempts=3), Batch(2)
    evidence.on_failed("a", batch, evidence.begin())
    evidence.on_published("b", batch, evidence.begin())
    assert [[Cause.MESSAGE]] * 2 == [fail(evidence, "a") for _ in range(2)]
    fail(evidence, "c", "d")

    assert [Cause.OUTAGE] == fail(evidence, "a")


def test_lookaheads_become_rarer_and_deeper() -> None:
    evidence, depths = FailureClassifier(attempts=3), {}
    for failure_count in range(1, 25):
        fail(evidence, "a", "b")
        if depth := evidence.take_lookahead("a"):
            depths[failure_count] = depth

    assert {3: 1, 6: 2, 12: 4, 24: 8} == depths


def test_the_number_of_remembered_messages_is_bounded() -> None:
    evidence = FailureClassifier(attempts=3)
    causes = fail(evidence, *map(str, range(SUSPECT_COUNT_MAX + 10)))

    assert (SUSPECT_COUNT_MAX, {Cause.OUTAGE}) == (evidence.failing_count, set(causes))
