"""Counts the thread switches of the synchronous iterators, and checks that a batch changes nothing that an iterator promises."""

from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from unittest.mock import Mock, patch

import pytest

from quorate.primitives.events import UNREAD_MAX, Events
from quorate.sync import Client, Compacted, Overloaded, txn
from quorate.sync.bridge.calls import BridgedCall, run_on_loop
from quorate.sync.bridge.wrappers import iterate
from quorate.sync.transactions import Coordinator
from tests.support.sync.threads import client, name
from tests.support.waiting import wait_until

__all__ = ["client", "name"]


@pytest.fixture
def switches() -> Iterator[Mock]:
    with patch.object(BridgedCall, "wait", autospec=True, side_effect=BridgedCall.wait) as wait:
        yield wait


def write_keys(client: Client, name: str, count: int) -> int:
    """Writes keys in transactions of 100, and returns the last revision."""
    for first in range(0, count, 100):
        revision = client.transaction([], [txn.put(f"{name}/{number:05}", "x") for number in range(first, first + 100)]).revision
    return revision


def test_a_watch_hands_over_a_thousand_buffered_changes_in_each_switch(client: Client, name: str, switches: Mock) -> None:
    with client.watch(prefix=name) as watch:
        revision = write_keys(client, name, 1_500)
        wait_until(lambda: watch.revision >= revision)
        switches.reset_mock()
        keys = [event.key.decode() for event in islice(watch, 1_500)]

        assert 2 == switches.call_count
        assert [f"{name}/{number:05}" for number in range(1_500)] == keys
        assert watch.get(timeout=0) is None


@pytest.mark.parametrize("is_closed_in_block", [False, True])
def test_closing_a_watch_discards_the_rest_of_its_batch(client: Client, name: str, is_closed_in_block: bool) -> None:
    with client.watch(prefix=name) as watch:
        write_keys(client, name, 100)
        next(watch)
        if is_closed_in_block:
            watch.close()
            assert [] == list(watch)

    assert [] == list(watch)


@pytest.mark.full
def test_a_scan_hands_over_each_page_in_one_switch_and_fails_only_after_its_keys(client: Client, name: str, switches: Mock) -> None:
    write_keys(client, name, 5_100)
    keys = client.scan(prefix=name)
    switches.reset_mock()
    next(keys)
    client.compact(client.put(name, "x").revision)

    assert 4_999 == len(list(islice(keys, 4_999)))
    assert 3 == switches.call_count  # The put and the compaction are the other two.
    with pytest.raises(Compacted):
        next(keys)


def test_the_events_of_a_primitive_arrive_in_one_switch_and_before_the_error_that_follows_them(switches: Mock) -> None:
    events: Events[int] = Events()
    reader = iterate(lambda: events.read([-1]))
    assert -1 == next(reader)
    run_on_loop(lambda: [events.publish(number) for number in range(UNREAD_MAX + 1)])
    switches.reset_mock()

    assert list(range(UNREAD_MAX)) == list(islice(reader, UNREAD_MAX))
    assert 1 == switches.call_count
    with pytest.raises(Overloaded):
        next(reader)


def test_an_iterator_without_a_buffer_is_not_read_ahead() -> None:
    state = ["old"]

    async def observe():
        while True:
            yield state[0]

    states = iterate(observe)
    assert "old" == next(states)
    state[0] = "new"

    assert "new" == next(states)
    states.close()


def test_a_message_costs_one_switch_and_its_acknowledgement_is_written(client: Client, name: str, switches: Mock) -> None:
    with Coordinator(client, service="shop") as coordinator:
        for number in range(11):
            coordinator.send(name, number, key="eva")  # Each delivery waits until the previous acknowledgement is in the log.
        with closing(coordinator.messages(name, group="billing")) as messages:
            switches.reset_mock()
            for message in islice(messages, 10):
                message.ack()

            assert 10 == switches.call_count
        with closing(coordinator.messages(name, group="billing")) as messages:
            assert 10 == next(messages).body
