"""The conversion of the nodes' recordings into the series that the page draws."""

import asyncio
from types import SimpleNamespace

from msgpack import packb, unpackb

from quorate.cluster.dashboard.charts import SHOWN_SLOTS_MIN, Histories, quantile_ms
from quorate.cluster.node.monitoring.activity import (
    LEADER_CHANGES_MS,
    SLOT_COUNT,
    SLOT_MS,
    Activity,
    ActivityRecorder,
    Point,
    Readings,
    Totals,
)
from quorate.cluster.wire.meters import LATENCY_NS_BOUNDS, RequestMeters
from quorate.protocols.core import Progress
from tests.support.clocks import VirtualClock

NOW = 900_000_000
"""The current time, as a slot number."""


def activity(node, slots, *, writes=0, clock_ahead=0, lags=None, links=lambda slot: {}):
    lags = {node: 0, **(lags or {})}
    points = [Point(slot + clock_ahead, increase=Totals(writes), store_bytes=7, lags=lags, links=links(slot)) for slot in slots]
    return Activity((NOW + clock_ahead) * SLOT_MS, points)


def series(histories):
    return {(chart.title, each.name): each.values for chart in histories.charts(0) for each in chart.series}


def outages(histories):
    """Returns the text, the first slot and the last slot of each outage, counted from now."""
    marked = histories.charts(0)[0].data()["incidents"]
    return [(each["text"], each["start_ms"] / SLOT_MS + 0.5 - NOW, each["end_ms"] / SLOT_MS - 0.5 - NOW) for each in marked]


def test_the_load_of_all_nodes_is_added_up_even_if_a_clock_is_wrong():
    histories, slots = Histories(), range(NOW - 1, NOW + 1)
    activities = {"n1": activity("n1", slots, writes=10), "n2": activity("n2", slots, writes=30, clock_ahead=1_800)}
    histories.update(activities, activities, NOW * SLOT_MS)

    assert [None] * (SLOT_COUNT - 2) + [20, 20] == series(histories)["Requests", "Writes"]


def test_the_charts_end_where_all_running_nodes_have_recorded():
    histories = Histories()
    activities = {"n1": activity("n1", [NOW - 1, NOW], writes=2), "n2": activity("n2", [NOW - 1], writes=200)}
    histories.update(activities, activities, NOW * SLOT_MS)

    assert 101 == series(histories)["Requests", "Writes"][-1]


def test_a_node_that_restarts_keeps_what_was_seen_of_it_and_has_a_gap():
    histories, n1 = Histories(), activity("n1", range(NOW - 4, NOW + 1), links=lambda slot: {"n2": slot not in (NOW - 2, NOW - 1)})
    histories.update(["n1", "n2"], {"n1": n1, "n2": activity("n2", [NOW - 4, NOW - 3])}, NOW * SLOT_MS)
    histories.update(["n1", "n2"], {"n1": n1, "n2": activity("n2", [NOW])}, NOW * SLOT_MS)

    assert [7, 7, None, None, 7] == series(histories)["Store size", "n2"][-5:]
    assert [("n2 unreachable", -2, -1)] == outages(histories)
    assert [] == histories.incomplete()


def test_a_node_that_lost_its_history_in_a_restart_is_marked_only_while_no_other_node_reached_it():
    histories, slots = Histories(), range(NOW - 99, NOW + 1)
    activities = {
        "n1": activity("n1", [NOW - 1, NOW]),
        "n2": activity("n2", slots, links=lambda slot: {"n1": not NOW - 4 <= slot <= NOW - 2}),
        "n3": activity("n3", slots, links=lambda slot: {"n1": False}),
    }
    histories.update(activities, activities, NOW * SLOT_MS)

    assert [("n1 unreachable", -4, -2)] == outages(histories)
    assert ["n1"] == histories.incomplete()


def test_the_writes_of_a_leader_that_lost_its_history_are_unknown_and_not_zero():
    histories = Histories()
    points = [Point(NOW - 2, links={"n1": True}), *(Point(slot, entry_count=20, links={"n1": slot < NOW}) for slot in (NOW - 1, NOW))]
    histories.update(["n1", "n2"], {"n2": Activity(NOW * SLOT_MS, points)}, NOW * SLOT_MS)

    assert ([0, None, 0], [0, 10, 10]) == tuple(series(histories)["Requests", name][-3:] for name in ("Writes", "Log entries"))


def test_a_pause_is_marked_although_the_links_outlived_it_and_a_late_timer_is_not():
    histories = Histories()
    points = [Point(NOW - 6), Point(NOW - 4, 2 * SLOT_MS), Point(NOW, 4 * SLOT_MS)]
    activities = {"n1": Activity(NOW * SLOT_MS, points), "n2": activity("n2", range(NOW - 6, NOW + 1), links=lambda slot: {"n1": True})}
    histories.update(activities, activities, NOW * SLOT_MS)

    assert [("n1 unreachable", -3, -1)] == outages(histories)


def test_the_lag_of_a_node_that_is_cut_off_is_unknown():
    histories, slots = Histories(), [NOW - 1, NOW]
    activities = {"n1": activity("n1", slots, links=lambda slot: {"n2": slot < NOW}), "n2": activity("n2", slots)}
    histories.update(activities, activities, NOW * SLOT_MS)

    assert ([0, None], []) == (series(histories)["Replication lag", "n2"][-2:], outages(histories))


def test_the_time_axis_fits_the_age_of_the_cluster():
    for age, shown in ((2, SHOWN_SLOTS_MIN), (40, 40), (2 * SLOT_COUNT, SLOT_COUNT)):
        histories, slots = Histories(), range(NOW - age + 1, NOW + 1)
        histories.update(["n1", "n2"], {"n1": activity("n1", slots, links=lambda slot: {"n2": False})}, NOW * SLOT_MS)
        drawn = [chart.data() for chart in histories.charts(0)]

        assert {shown} == {len(series["values"]) for chart in drawn for series in chart["series"]}
        assert [("n2 unreachable", 1 - min(age, shown), 0)] == outages(histories)


def test_the_lag_of_a_node_without_history_is_what_its_leader_saw():
    histories = Histories()
    histories.update(["n1", "n2"], {"n1": activity("n1", [NOW], lags={"n2": 40})}, NOW * SLOT_MS)

    assert [None, 40] == series(histories)["Replication lag", "n2"][-2:]


def test_followers_show_the_write_load_of_a_lost_leader_without_the_burst_of_catching_up():
    histories = Histories()
    activities = {node: Activity(NOW * SLOT_MS, [Point(NOW, entry_count=count)]) for node, count in (("n2", 200), ("n3", 90_000))}
    histories.update(["n1", "n2", "n3"], activities, NOW * SLOT_MS)

    assert 100 == series(histories)["Requests", "Log entries"][-1]


def test_quantiles_are_interpolated_within_their_bucket():
    fast, slow = LATENCY_NS_BOUNDS.index(2_000_000), LATENCY_NS_BOUNDS.index(100_000_000)
    buckets = [(fast, 40), (slow, 20), (fast, 40)]

    assert [1.75, 98.5] == [quantile_ms(buckets, fraction) for fraction in (0.4, 0.99)]
    assert quantile_ms([], 0.5) is None


def recorded_node():
    clock = VirtualClock(NOW * SLOT_MS)
    progress = {"n1": Progress(100, ""), "n2": Progress(60, ""), "n3": Progress(0, "", recently_active=False)}
    core = SimpleNamespace(status=SimpleNamespace(leader="n1", last=100, commit=100, progress=progress))
    replica = SimpleNamespace(group="default", node="n1", core=core, applier=SimpleNamespace(backlog=3), is_leader=True)
    replica.driver = SimpleNamespace(is_asleep=False)
    node, meters = SimpleNamespace(clock=clock, unix_ms=clock.now_ms, replicas=[replica]), RequestMeters(lambda: 0)
    return node, meters, ActivityRecorder(node, meters, lambda: Readings(store_bytes=7, links={"n2": True}))


async def test_a_node_keeps_one_point_for_each_slot_of_the_last_ten_minutes():
    node, _, recorder = recorded_node()
    node.unix_ms = lambda: int(asyncio.get_running_loop().time() * 1000) + 700
    recording = asyncio.create_task(recorder.keep_recording())
    await asyncio.sleep(700)
    recording.cancel()
    slots = [point.slot for point in recorder.activity().points]

    assert list(range(slots[0], slots[0] + SLOT_COUNT)) == slots


def test_a_point_has_the_increase_and_the_lags_and_survives_fields_of_a_later_release():
    node, meters, recorder = recorded_node()
    for count in (5, 8):
        node.replicas[0].core.status.last = 100 + 2 * count
        meters.writes.count = meters.writes.bucket_counts[2] = count
        node.clock.pass_ms(SLOT_MS)
        recorder.record()
    reply = unpackb(packb(recorder.activity()))
    for row in (reply, reply[1][-1], reply[1][-1][2]):
        row.append("new")

    assert Point(NOW + 2, SLOT_MS, Totals(3), [[2, 3]], [], 7, {"n1": 3, "n2": 40}, 6, {"n2": True}) == Activity.decode(reply).points[-1]
    assert 0 == Activity.decode(reply).points[0].entry_count


def test_a_group_is_unstable_for_an_hour_after_three_changes_of_its_leader():
    node, _, recorder = recorded_node()
    seen = []
    for leader in ("n1", None, "n1", "n2", "n3", "n1"):
        node.replicas[0].core.status.leader = leader
        recorder.record()
        seen.append(recorder.activity().unstable_groups)
    node.clock.pass_ms(LEADER_CHANGES_MS)

    assert [[]] * 5 + [["default"]] == seen
    assert [] == recorder.activity().unstable_groups
