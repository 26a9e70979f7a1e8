"""Watch streams: whole revisions, progress that is never ahead of the events, and clients that do not read."""

import asyncio

import pytest

from quorate.cluster.etcd import status
from quorate.cluster.etcd.messages import pb
from quorate.cluster.kv.watch_rpc import new_hub
from quorate.cluster.kv.watches import Watcher
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import WATCH_EVENTS_MAX
from tests.deterministic.cluster.etcd.scripted import settle
from tests.deterministic.cluster.kv.watched import Client

EVERYTHING = {"key": b"\0", "range_end": b"\0"}
PROGRESS = pb.WatchRequest(progress_request={})


def revisions(responses, watch_id=0):
    return [event.kv.mod_revision for response in responses if response.watch_id == watch_id for event in response.events]


async def fill(node, count, value=b""):
    await node.do(*(commands.put(b"k%05d" % number, value) for number in range(count)))
    while node.world.applier.backlog:
        await settle()


async def test_a_revision_that_the_hub_splits_arrives_in_one_response(node):
    await fill(node, 2 * WATCH_EVENTS_MAX + 5)
    call = await node.watch(**EVERYTHING)
    await node.do(commands.put("first", ""), commands.delete_range(prefix="k"), commands.put("last", ""))

    by_response = [{event.kv.mod_revision for event in response.events} for response in call.responses]
    assert 2 * WATCH_EVENTS_MAX + 7 == len(revisions(call.responses))
    assert 3 == sum(map(len, by_response)), "no revision is in two responses"
    assert all(response.header.revision == response.events[-1].kv.mod_revision for response in call.responses)
    assert 1 == call.large_count


async def test_fragments_of_different_watches_do_not_interleave(node):
    await fill(node, 8, b"v" * 500_000)
    call = await node.watch(**EVERYTHING, prev_kv=True, fragment=True)
    await node.watch(call, **EVERYTHING, prev_kv=True, fragment=True)
    await node.do(commands.delete_range(prefix="k"))

    parts = [(response.watch_id, response.fragment, len(response.events)) for response in call.responses]
    assert [(id, *part) for id in (0, 1) for part in ((True, 3), (True, 3), (False, 2))] == parts


async def test_a_filter_sends_no_empty_response(node):
    call = await node.watch(key=b"a", filters=["NOPUT"])
    await node.do(commands.put("a", "1"))
    assert [] == call.responses

    await node.do(commands.delete("a"))
    assert [pb.Event(type="DELETE", kv={"key": b"a", "mod_revision": 3})] == list(call.responses[0].events)


async def test_a_client_that_does_not_read_is_sent_nothing_and_later_misses_nothing(node):
    call = await node.watch(**EVERYTHING)
    for _ in range(4):
        await node.watch(call, **EVERYTHING)
    call.room_count = 2
    for number in range(10):
        await node.do(commands.put("a", str(number)))
    assert 2 == len(call.responses)

    await call.make_room(1)
    assert 3 == len(call.responses)

    await call.make_room()
    await node.do(commands.put("a", "last"))
    assert [list(range(2, 13))] * 5 == [revisions(call.responses, id) for id in range(5)]


async def test_a_watch_that_is_paused_within_a_revision_repeats_that_whole_revision(node):
    await fill(node, WATCH_EVENTS_MAX + 5)
    call = await node.watch(**EVERYTHING)
    call.room_count = 1
    await node.do(commands.put("first", ""), commands.delete_range(prefix="k"))
    await call.make_room()

    assert [1, WATCH_EVENTS_MAX + 5] == [len(response.events) for response in call.responses]


@pytest.mark.parametrize("is_split", [False, True])
async def test_a_large_change_reaches_only_some_streams_at_once_and_the_others_in_their_turns(node, is_split):
    await fill(node, WATCH_EVENTS_MAX + 5 if is_split else 1)
    calls, turns = [await node.watch(**EVERYTHING) for _ in range(24)], []
    node.api._watches.hub.schedule = lambda job, owner: turns.append(job)
    await node.do(commands.delete_range(prefix="k") if is_split else commands.put("a", b"v" * 1_000_000))

    while turns:
        count = sum(len(call.responses) for call in calls)
        turns.pop(0)()
        assert sum(len(call.responses) for call in calls) <= count + 1
    assert [[WATCH_EVENTS_MAX + 5 if is_split else 1]] * 24 == [[len(each.events) for each in call.responses] for call in calls]


async def test_watches_catch_up_with_large_values_one_in_each_step(node):
    await node.do(commands.put("a", b"v" * 1_200_000))
    call = await node.call("Watch")
    await call.request(*[pb.WatchRequest(create_request={"key": b"a", "start_revision": 2})] * 3, PROGRESS)

    assert [(0, 1), (1, 1), (2, 1), (-1, 0)] == [(each.watch_id, len(each.events)) for each in call.responses[3:]]


async def test_a_paused_watch_is_cancelled_if_its_events_are_compacted(node):
    call = await node.watch(**EVERYTHING)
    call.room_count = 0
    await node.do(commands.put("a", "1"), commands.put("a", "2"), commands.put("a", "3"))
    await node.do(commands.compact(3))
    await call.make_room()

    assert [(True, 4, 0)] == [(response.canceled, response.compact_revision, len(response.events)) for response in call.responses]


async def test_an_idle_watch_survives_a_compaction(node):
    call = await node.watch(key=b"idle")
    await node.do(commands.put("a", "1"), commands.put("a", "2"))
    await node.do(commands.compact(2))
    call.room_count = 0
    await node.do(commands.put("idle", ""))
    await call.make_room()

    assert [4] == revisions(call.responses)


async def test_progress_follows_the_events_that_it_covers(node):
    await node.do(commands.put("a", "1"), commands.put("b", "2"))
    call = await node.call("Watch")
    await call.request(pb.WatchRequest(create_request={"key": b"a", "start_revision": 1}), PROGRESS)

    assert [(0, True, 0), (0, False, 1), (-1, False, 0)] == [(each.watch_id, each.created, len(each.events)) for each in call.responses]
    assert 3 == call.responses[-1].header.revision


async def test_progress_is_not_reported_while_a_watch_begins_later(node):
    call = await node.watch(key=b"a", start_revision=3)
    await node.do(commands.put("b", ""))
    await call.request(PROGRESS)
    assert [] == call.responses

    await node.do(commands.put("b", ""))
    await call.request(PROGRESS)
    assert [(-1, 3)] == [(response.watch_id, response.header.revision) for response in call.responses]


async def test_progress_is_not_reported_while_a_watch_is_paused(node):
    call = await node.watch(key=b"a")
    call.room_count = 0
    await node.do(commands.put("a", ""))
    call.room_count = 5  # The stream has room, but has not been notified yet.
    await call.request(PROGRESS)

    assert [] == call.responses


async def test_only_idle_watches_that_ask_for_it_are_notified_of_progress(node):
    call = await node.watch(key=b"idle", progress_notify=True)
    await node.watch(call, key=b"busy", progress_notify=True)
    await node.watch(call, key=b"silent")
    await node.do(commands.put("busy", ""))
    call.take()

    await asyncio.sleep(5.1)
    assert [(0, 2)] == [(response.watch_id, response.header.revision) for response in call.take()]
    await asyncio.sleep(5)
    assert [0, 1] == [response.watch_id for response in call.take()]


async def test_a_watch_from_now_begins_after_a_barrier(node):
    call = await node.call("Watch")
    await call.request(pb.WatchRequest(create_request={"key": b"a"}))
    await node.do(commands.put("a", "acknowledged by the leader before the watch"))
    assert [] == call.responses

    await node.barrier()
    await settle()
    await node.do(commands.put("a", "new"))
    assert [3] == revisions(call.responses)


async def test_watches_outlive_the_end_of_the_requests_but_not_the_call(node):
    call = await node.watch(key=b"a")
    await call.request()
    await node.do(commands.put("a", ""))
    assert [2] == revisions(call.responses)

    await call.cancel()
    assert call.is_ended
    assert [0] == [sample.value for sample in node.api.samples() if sample.name == "quorate_etcd_watches"]


async def test_only_streams_that_require_a_leader_end_after_three_election_timeouts_without_one(node):
    required = {b"hasleader": b"true"}
    strict, lenient = await node.watch(await node.call("Watch", required), key=b"a"), await node.watch(key=b"a")
    await asyncio.sleep(1)
    node.world.core.leader = None
    assert status.NO_LEADER == (await node.call("Range", required, key=b"a", serializable=True)).error
    assert (await node.call("Range", key=b"a", serializable=True)).responses

    node.world.clock.pass_ms(2_900)
    await asyncio.sleep(1)
    assert strict.is_open
    node.world.clock.pass_ms(100)
    await asyncio.sleep(1)
    assert (status.NO_LEADER, True) == (strict.error, lenient.is_open)


async def test_the_streams_of_a_stopped_replica_end(node):
    call = await node.watch(key=b"a")
    node.world.replica.fail(OSError("the disk is gone"))
    await asyncio.sleep(1)

    assert status.Code.UNAVAILABLE == call.error[0]
    assert "the disk is gone" in call.error[1]


async def test_a_revision_that_is_too_large_to_join_cancels_only_the_watches_without_fragments(node, monkeypatch):
    monkeypatch.setattr(node.budgets, "response_bytes_max", 1_000)
    await fill(node, WATCH_EVENTS_MAX + 5)
    calls = [await node.watch(**EVERYTHING, fragment=fragment) for fragment in (False, False, True)]
    await node.do(commands.delete_range(prefix="k"))

    assert [0, 0, WATCH_EVENTS_MAX + 5] == [len(revisions(call.responses)) for call in calls]
    assert all(call.responses[0].canceled and "option fragment" in call.responses[0].cancel_reason for call in calls[:2])


async def test_only_one_stream_at_a_time_holds_a_joined_revision(node):
    await fill(node, WATCH_EVENTS_MAX + 5)
    first, full, last = [await node.watch(**EVERYTHING) for _ in range(3)]
    first.send = lambda response, is_large: None  # Its transport never encodes the response.
    await node.do(commands.delete_range(prefix="k"))
    assert [] == last.responses

    full.room_count = 0
    await first.cancel()
    assert (0, 1) == (len(full.responses), len(last.responses))

    await full.make_room()
    assert last.responses == full.responses


async def test_fragments_wait_for_room_and_no_other_response_comes_between_them(node):
    await fill(node, 8, b"v" * 500_000)
    call = await node.watch(**EVERYTHING, prev_kv=True, fragment=True)
    call.room_count = 1
    await node.do(commands.delete_range(prefix="k"))
    assert 1 == len(call.responses)

    call.room_count = 5  # The stream has room, but has not been notified yet.
    await call.request(pb.WatchRequest(cancel_request={"watch_id": 0}))
    await call.make_room()
    assert [(3, False), (3, False), (2, False), (0, True)] == [(len(each.events), each.canceled) for each in call.responses]


async def test_the_watches_of_other_groups_and_ports_count_against_the_limit(node, monkeypatch):
    monkeypatch.setattr("quorate.cluster.kv.watches.WATCHERS_MAX", 1)
    Client(new_hub(node.world.replica)).watch(Watcher(0, b"", b""), 0)
    call = await node.call("Watch")
    await call.request(pb.WatchRequest(create_request={"key": b"a", "start_revision": 2}))

    assert "this node has reached its limit of 1 watches" == call.responses[0].cancel_reason


async def test_only_small_events_are_sent_while_the_node_has_no_memory(node):
    call = await node.watch(key=b"a")
    call.room_count = node.budgets.unsent.room_bytes = 0
    for size in (10, 10_000):
        await node.do(commands.put("a", bytes(size)))

    assert [2] == revisions(call.responses)
