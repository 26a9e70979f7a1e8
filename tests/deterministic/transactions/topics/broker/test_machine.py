"""The rules of topics, by seed: operations come twice, late and in any order, as a network and impatient clients deliver them.

Each rule is removed in turn, and a seed must then find a violation.
"""

from random import Random

import pytest
from msgpack import packb

from quorate.transactions.model.encoding import ResultTag
from quorate.transactions.model.records import State
from quorate.transactions.model.topics.operations import Operation, Query
from quorate.transactions.model.topics.records import BODY_BYTES_MAX, FAILURES_MAX, HeldMessages
from quorate.transactions.node.broker.machine import BYTES_MAX, TopicsMachine
from quorate.transactions.node.broker.topic import Topic
from quorate.transactions.node.coordinator.log_clock import TICK_INTERVAL_MS
from quorate.transactions.node.coordinator.outcomes import RETENTION_MS
from tests.support.transactions.topics.topic_log import GROUP, NOW_MS, TOPIC, Log, gid, row

SEEDS = range(100)


class World:
    """Senders, transactions and a group of consumers, and a network that repeats what it has delivered."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.log = Log()
        self.delivered: list[tuple[object, ...]] = []
        self.decisions: dict[str, State] = {}
        """The first decision that was returned for each transaction."""
        self.sequences: dict[str, int] = {}
        """The sequence numbers of the messages that were ever visible, by id."""
        self.done: set[int] = set()
        self.position = 0

    @property
    def topic(self) -> Topic:
        return self.log.machine.topics[TOPIC]

    def run(self) -> None:
        self.deliver((Operation.JOIN, TOPIC, GROUP))
        self.deliver((Operation.KEEP, TOPIC, 0, 0, 0))
        for step in range(80):
            if self.delivered and self.rng.random() < 0.3:
                self.deliver(self.rng.choice(self.delivered))
            else:
                operation = self.new_operation(step)
                self.delivered.append(operation)
                self.deliver(operation)
            self.log.now_ms += self.rng.choice((0, 10, 2_000))

    def new_operation(self, step: int) -> tuple[object, ...]:
        id = gid(self.rng.randrange(6))
        match self.rng.choice(("send", "hold", "decide", "publish", "join", "done", "done", "fail")):
            case "send":
                return Operation.SEND, [row(f"m{step}")]
            case "hold":
                return Operation.HOLD, id, "w1", "shop", 1_000, [row(f"{id}.1"), row(f"{id}.2")]
            case "decide":
                return Operation.DECIDE, id, self.rng.random() < 0.5
            case "publish":
                alone = gid(self.rng.randrange(10, 13))
                return Operation.PUBLISH, alone, [row(f"{alone}.1")]
            case "join":
                return Operation.JOIN, TOPIC, GROUP
            case kind:
                sequence = self.rng.randrange(self.position, self.topic.next + 1)
                if kind == "done":
                    return Operation.DONE, TOPIC, GROUP, 0, [sequence]
                return Operation.FAIL, TOPIC, GROUP, 0, [(sequence, 0, 0, "no")]

    def deliver(self, operation: tuple[object, ...]) -> None:
        answer = self.log.write(*operation)
        assert answer[0] != ResultTag.REFUSED, answer
        match operation:
            case [Operation.DECIDE, str(id), _] if answer[0] == ResultTag.OK:
                state = State(int(str(answer[1])))
                assert state == self.decisions.setdefault(id, state), f"{id} has two decisions"
            case [Operation.DONE, _, _, _, [int(sequence)]] if sequence < self.topic.next:
                self.done.add(sequence)
        self.check()

    def check(self) -> None:
        group = self.topic.groups[GROUP]
        assert group.position >= self.position, "the position went back"
        self.position = group.position
        for message in self.topic.messages.values():
            assert message.sequence == self.sequences.setdefault(message.id, message.sequence), f"{message} is there twice"
            if message.id[:32] in [gid(number) for number in range(6)]:
                assert self.decisions.get(message.id[:32]) == State.COMMITTED, f"{message} is visible"
        kept = {*self.topic.messages, *group.failed, *group.dead, *self.done}
        assert kept.issuperset(range(1, self.topic.next)), "a message is lost"


@pytest.mark.parametrize("seed", SEEDS)
def test_messages_are_visible_once_if_committed_and_stay_until_they_are_acknowledged(seed: int) -> None:
    World(seed).run()


def publish_and_hold(machine: TopicsMachine, held: HeldMessages) -> None:
    machine._publish(held.held_ms, held.messages)
    machine.held[held.id] = held


ABLATIONS = {
    "hides_held": (TopicsMachine, "_hide", publish_and_hold),
    "decides_once": (TopicsMachine, "_earlier_decision", lambda *_: None),
    "sends_once": (TopicsMachine, "_is_recent", lambda *_: False),
    "keeps_unfinished": (Topic, "_is_unconsumed", lambda *_: False),
    "keeps_position": (TopicsMachine, "_is_new_group", lambda *_: True),
}
"""For each rule, the method that holds it and a replacement that breaks it."""


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("rule", ABLATIONS)
def test_removing_any_rule_causes_a_violation(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*ABLATIONS[rule])
    caught = 0
    for seed in SEEDS:
        try:
            World(seed).run()
        except AssertionError:
            caught += 1

    assert caught > 0


def test_a_snapshot_contains_the_complete_state() -> None:
    log, restored = Log(), TopicsMachine()
    log.write(Operation.JOIN, TOPIC, GROUP)
    for number in range(1_200):
        log.write(Operation.SEND, [row(f"m{number}", body="x" * 200)])
        log.write(Operation.HOLD, gid(number), "w1", "shop", 1_000, [row(f"{gid(number)}.1", topic="others")])
        if number % 3 == 0:
            log.write(Operation.DECIDE, gid(number), True)
    log.write(Operation.DONE, TOPIC, GROUP, 0, [1, 2, 5, 7])
    log.write(Operation.FAIL, TOPIC, GROUP, 0, [(3, 0, -1, "no"), (9, 0, 0, "no")])
    for failures in range(FAILURES_MAX):
        log.write(Operation.FAIL, TOPIC, GROUP, 0, [(11, failures, 0, "never")])

    for _ in restored.restore(log.machine.freeze()()):
        pass

    assert b"".join(log.machine.freeze()()) == b"".join(restored.freeze()())
    assert log.machine.bytes == restored.bytes
    assert [11] == list(restored.topics[TOPIC].groups[GROUP].dead)


def test_a_message_that_fails_too_often_is_a_dead_letter_until_it_is_revived_or_dropped() -> None:
    log = Log()
    log.write(Operation.JOIN, TOPIC, GROUP)
    log.write(Operation.SEND, [row("m1")])
    group = log.machine.topics[TOPIC].groups[GROUP]

    for failures in range(FAILURES_MAX):
        for _ in range(2):  # a repetition does not count
            log.write(Operation.FAIL, TOPIC, GROUP, 0, [(1, failures, -1, "no")])
    letters = log.ask(Query.DEAD, TOPIC, GROUP, 0, 10)

    assert ([1], {}) == (list(group.dead), group.failed)
    assert [ResultTag.OK, [[[1, NOW_MS, "m1", "", packb(None)], FAILURES_MAX, NOW_MS, "no"]]] == letters
    assert [ResultTag.OK, 1] == log.write(Operation.REVIVE, TOPIC, GROUP, [])
    assert ({}, [1]) == (group.dead, list(group.failed))
    log.write(Operation.DONE, TOPIC, GROUP, 0, [1])
    assert {} == group.failed


def test_a_replay_redelivers_and_ignores_earlier_acknowledgements() -> None:
    log = Log()
    log.write(Operation.JOIN, TOPIC, GROUP)
    for number in range(10):
        log.now_ms += 1_000
        log.write(Operation.SEND, [row(f"m{number}")])
    group = log.machine.topics[TOPIC].groups[GROUP]
    log.write(Operation.DONE, TOPIC, GROUP, 0, list(range(1, 9)))

    [_, found] = log.ask(Query.FIND, TOPIC, NOW_MS + 4_000)
    log.write(Operation.REPLAY, TOPIC, GROUP, found)
    log.write(Operation.DONE, TOPIC, GROUP, 0, [4])

    assert (4, 4, 1) == (found, group.position, group.generation)
    log.write(Operation.DONE, TOPIC, GROUP, 1, [4])
    assert 5 == group.position


def test_full_topics_refuse_messages_and_name_the_lagging_group_but_accept_decisions() -> None:
    log = Log()
    log.write(Operation.JOIN, TOPIC, GROUP)
    log.write(Operation.HOLD, gid(1), "w1", "", 0, [row("held", body=b"x" * 200_000)])
    body = b"x" * (BODY_BYTES_MAX - 10)
    count = 0
    while (answer := log.write(Operation.SEND, [row(f"m{count}", body=body)]))[0] == ResultTag.OK:
        count += 1

    assert "nothing was sent; the largest is 'orders', which is waiting for group 'billing'" in str(answer[1])
    to_another = str(log.write(Operation.SEND, [["other", "m", "", body]])[1])
    assert ("the topics are full" in to_another, "orders" in to_another) == (True, False)
    assert [ResultTag.OK, State.COMMITTED] == log.write(Operation.DECIDE, gid(1), True)
    assert log.machine.bytes <= BYTES_MAX
    log.write(Operation.KEEP, TOPIC, 0, 0, 0)
    log.write(Operation.DONE, TOPIC, GROUP, 0, list(range(1, 11)))
    log.write(Operation.KEEP, TOPIC, 0, 0, 0)
    assert [ResultTag.OK] == log.write(Operation.SEND, [row("again", body=body)])


@pytest.mark.parametrize(
    "operation",
    [
        (),
        ("x",),
        (99,),
        (Operation.SEND, ["x"]),
        (Operation.SEND, [row("")]),
        (Operation.SEND, [row("m", topic="x" * 101)]),
        (Operation.SEND, [row("m", body=b"x" * (BODY_BYTES_MAX + 1))]),
        (Operation.HOLD, "short", "w1", "", 0, []),
        (Operation.DECIDE, "short", False),
        (Operation.DONE, "nowhere", GROUP, 0, [1]),
        (Operation.FAIL, TOPIC, GROUP, 0, [(1,)]),
        (Operation.KEEP, TOPIC, -1, 0, 0),
    ],
)
def test_an_invalid_operation_is_refused_with_a_message_and_changes_nothing(operation: tuple[object, ...]) -> None:
    log = Log()
    log.write(Operation.JOIN, TOPIC, GROUP)
    before = b"".join(log.machine.freeze()())

    answer = log.write(*operation)

    assert ResultTag.REFUSED == answer[0]
    assert len(str(answer[1])) > 10
    assert before == b"".join(log.machine.freeze()())


def test_a_transaction_whose_outcome_was_forgotten_is_not_treated_as_rolled_back() -> None:
    log = Log()
    log.write(Operation.PUBLISH, gid(1), [row("m1")])
    assert [ResultTag.OK, State.COMMITTED] == log.ask(Query.OUTCOME, gid(1))

    for _ in range(RETENTION_MS // TICK_INTERVAL_MS):
        log.now_ms += TICK_INTERVAL_MS
        log.write(Operation.SEND, [])
    log.write(Operation.PUBLISH, f"{log.now_ms:012x}{2:020x}", [row("m2")])

    assert [ResultTag.FORGOTTEN] == log.ask(Query.OUTCOME, gid(1))
    assert [ResultTag.UNKNOWN] == log.ask(Query.OUTCOME, f"{log.now_ms:012x}{3:020x}")


def test_a_jump_of_the_clock_does_not_delete_the_messages_of_a_topic_without_groups() -> None:
    log = Log()
    log.write(Operation.SEND, [row("m1")])
    log.now_ms += 365 * 24 * RETENTION_MS
    log.write(Operation.SEND, [row("m2")])

    [topic] = log.machine.topics.values()
    assert ["m1", "m2"] == [message.id for message in topic.messages.values()]
