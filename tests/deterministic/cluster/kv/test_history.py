"""The history returns complete revisions in order, starting from any retained revision."""

import pytest
from hypothesis import given, settings, strategies as st

from quorate.cluster.kv.history import SEGMENT_BYTES, SEGMENT_EVENTS, Event, History, event_size
from quorate.cluster.kv.store import Store
from quorate.cluster.kv.views import Past, View
from quorate.cluster.kv_api.limits import HISTORY_BYTES_MAX, HISTORY_EVENTS_MAX
from tests.deterministic.cluster.kv.keyvalues import changes_since


def record(history: History, *events: Event) -> None:
    """Records one revision and seals the segment if it is full, as the store does."""
    history.tail += events
    history.tail_bytes += sum(map(event_size, events))
    if len(history.tail) >= SEGMENT_EVENTS or history.tail_bytes >= SEGMENT_BYTES:
        history.seal()


def filled(sizes: list[int]) -> tuple[History, list[Event]]:
    """A history whose revision n has sizes[n - 1] events."""
    history, all_events = History(), []
    for revision, size in enumerate(sizes, start=1):
        events: list[Event] = [(revision, b"k%d" % number, b"%d" % revision, b"%d" % (revision - 1)) for number in range(size)]
        record(history, *events)
        all_events += events
    return history, all_events


@pytest.mark.full
@settings(max_examples=60)
@given(st.lists(st.sampled_from([1, 1, 2, 300, 1_500]), max_size=30), st.integers(0, 31), st.integers(0, 31))
def test_reading_after_a_revision_returns_exactly_the_later_events(sizes: list[int], since: int, compacted: int) -> None:
    history, events = filled(sizes)
    history.compact(min(compacted, len(sizes)))
    since = max(since, history.compacted)

    later = [event for event in events if event[0] > since]
    assert changes_since(history, since) == later
    store = Store()
    store.history, store.revision = history, len(sizes)
    view = View(store)
    for start, end in ((b"", b""), (b"k1", b""), (b"k1", b"k2")):
        then: dict[bytes, bytes | None] = {}
        for _, key, _, previous in later:
            if start <= key and (not end or key < end):
                then.setdefault(key, previous)
        past = Past(view, [(start, end)], [since])
        for batch in view.changes_after(since):
            past.add(batch)
        assert (then, len(then)) == ({key: past.record(key) for key in then}, past.changed_count)


def test_compaction_drops_old_revisions_and_keeps_the_rest() -> None:
    history, events = filled([1] * 5_000)
    history.compact(4_000)

    assert history.compacted == 4_000
    assert changes_since(history, 4_000) == events[4_000:]
    assert history.event_count <= 1_000 + SEGMENT_EVENTS
    assert history.byte_count == sum(map(event_size, events[-history.event_count :]))


def test_the_bounds_drop_whole_revisions_from_the_oldest_on() -> None:
    history, events = filled([1_500] * 80)

    assert HISTORY_EVENTS_MAX - 3_000 < history.event_count <= HISTORY_EVENTS_MAX
    assert history.compacted == 80 - history.event_count // 1_500
    assert changes_since(history, history.compacted) == events[-history.event_count :]


def test_one_revision_larger_than_the_bound_is_not_kept() -> None:
    history = History()
    record(history, (1, b"k", b"small", None))
    record(history, *((2, b"k%d" % number, b"x" * 1_000_000, None) for number in range(HISTORY_BYTES_MAX // 1_000_000 + 1)))

    assert history.compacted == 2
    assert history.event_count == 0
    assert history.byte_count == 0


def test_a_frozen_history_does_not_change_and_loads_unchanged() -> None:
    history, events = filled([700] * 10)
    frozen = history.freeze()
    record(history, (11, b"later", None, None))
    loaded = History(history.compacted)
    for segment in frozen:
        loaded.load(segment, last=segment is frozen[-1])

    assert changes_since(loaded, 0) == events
    assert (loaded.event_count, loaded.byte_count) == (len(events), sum(map(event_size, events)))
    record(loaded, (11, b"later", None, None))
    assert loaded.freeze() == history.freeze()
