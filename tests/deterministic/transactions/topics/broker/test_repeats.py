"""A message is a duplicate only if it has the id, the key and the body of an earlier one."""

import pytest
from msgpack import packb, unpackb

from quorate.steps import run_at_once
from quorate.transactions.model.topics.operations import Decide, Hold, Publish, Send
from quorate.transactions.model.topics.records import with_trace
from quorate.transactions.node.broker.machine import CLOCK_VERSION, ID_RETENTION_MS
from tests.support.transactions.topics.topic_log import TOPIC, Log, gid, row

OPERATIONS = [Send, lambda rows: Publish(gid(1), rows), lambda rows: Hold(gid(1), "worker", "", 1000, rows)]


def bodies(log):
    return [unpackb(message.body) for message in log.machine.topics[TOPIC].messages.values()]


def restarted(log):
    other = Log()
    run_at_once(other.machine.restore(log.machine.freeze()()))
    return other


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("other", [row("a", body=2), row("a", key="other", body=1)])
def test_a_different_message_with_a_used_id_is_refused(operation, other):
    log = Log()
    assert "a different message" in str(log.write(*operation([row("a", body=1), other]).row))
    log.write(*Send([row("a", body=1)]).row)
    log = restarted(log)

    assert "a different message" in str(log.write(*operation([row("b", body=3), other]).row))
    assert [1] == bodies(log)


def test_a_repeat_in_another_trace_is_dropped():
    log = Log()
    for body in packb(1), with_trace("another trace", packb(1)):
        assert "a different message" not in str(log.write(*Send([(TOPIC, "a", "", body)]).row))

    assert [1] == bodies(log)


def test_different_messages_that_two_transactions_hold_under_one_id_are_both_published():
    log = Log()
    for number in 1, 2:
        log.write(*Hold(gid(number), "worker", "", 1000, [row("a", body=number)]).row)
    for number in 1, 2:
        log.write(*Decide(gid(number), True).row)

    assert [1, 2] == bodies(log)


def test_an_expired_id_can_be_used_for_another_message():
    log = Log()
    log.write(*Send([row("a", body=1)]).row)
    for _ in range(ID_RETENTION_MS // 60_000 + 1):
        log.now_ms += 60_000
        log.write(*Send([]).row)
    log.write(*Send([row("a", body=2)]).row)

    assert 2 == bodies(log)[-1]


def test_the_previous_version_compares_only_ids_and_writes_its_own_snapshot_format():
    log = Log()
    log.machine.version = CLOCK_VERSION
    for body in 1, 2:
        log.write(*Send([row("a", body=body)]).row)

    assert ([1], 2) == (bodies(log), unpackb(next(iter(log.machine.freeze()())))[0])
