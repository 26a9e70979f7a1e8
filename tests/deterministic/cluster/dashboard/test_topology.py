"""The overview draws the nodes, their links and their faults as far as they are known, and describes the picture in words."""

import re
from dataclasses import replace

import pytest

from quorate.cluster.client.faults import CUT, DISK, IMPAIRED, LINK, FaultPeriod, LinkFault, NodeFaultReport
from quorate.cluster.dashboard import page
from quorate.cluster.dashboard.charts import Histories
from quorate.cluster.dashboard.incidents import FaultHistory
from quorate.cluster.dashboard.topology import NODES_MAX, topology
from tests.support.cluster.views import view_of

NOW_MS = 1_800_000_000_000


def links(view):
    return {edge.key: edge.state for edge in topology(view).edges}


def rendered(view):
    return page.render(view, (), node="n1", unix_ms=NOW_MS)


def test_a_healthy_cluster_has_a_leader_and_working_links():
    picture = topology(view_of(roles={"n3": "learner"}))

    assert ["leader", "", "learner"] == [vertex.kind for vertex in picture.vertices]
    assert ["n1-n2", "n1-n3"] == [edge.key for edge in picture.edges if edge.is_of_leader]
    assert "n1: leader, term 2. n2: follower, term 2. n3: learner, term 2. All links work." == picture.description


def test_a_one_way_cut_is_drawn_as_two_directions_although_the_nodes_call_the_whole_link_broken():
    view = view_of(broken=[{"n1", "n2"}], links=[LinkFault("n2", "n1", CUT, "cut")])

    assert {"n1>n2": "working", "n2>n1": "cut", "n1-n3": "working", "n2-n3": "working"} == links(view)
    assert "From n2 to n1: cut. All other links work." in rendered(view)


def test_a_one_way_delay_does_not_explain_a_broken_link():
    view = view_of(broken=[{"n1", "n2"}], links=[LinkFault("n2", "n1", IMPAIRED, "delay 5 ms")])

    assert {"n1>n2": "broken", "n2>n1": "impaired"}.items() <= links(view).items()


def test_injected_faults_are_told_from_other_broken_links_in_the_picture_and_in_the_alarms():
    cuts = [LinkFault(*ends, CUT, "cut") for other in ("n2", "n3") for ends in (("n1", other), (other, "n1"))]
    view = view_of(broken=[{"n1", "n2"}, {"n1", "n3"}, {"n2", "n3"}], links=cuts)
    alarms = [alarm.text for alarm in page.details_of(view, {}, Histories(), NOW_MS).alarms if "broken" in alarm.text]

    assert {"n1-n2": "cut", "n1-n3": "cut", "n2-n3": "broken"} == links(view)
    assert ["Links with injected faults are broken", "The link between n2 and n3 is broken"] == [text.split(":")[0] for text in alarms]


def test_a_link_that_no_node_reports_is_unknown():
    older = view_of()
    for node in older.nodes:
        node.reported = replace(node.reported, peers=())

    assert {"n1-n2": "broken", "n1-n3": "broken", "n2-n3": "unknown"} == links(view_of(silent={"n2": "down", "n3": "no answer"}))
    assert {"unknown"} == set(links(older).values())


def test_disk_clock_and_client_faults_are_shown_at_their_node():
    picture = topology(view_of(devices={"n2": ["disk", "clock"]}, links=[LinkFault("client", "n3", CUT, "cut")]))

    assert [[], ["disk fault", "clock fault"], ["client fault"]] == [[each.text for each in one.labels[2:]] for one in picture.vertices]
    assert [False, True, True] == ["faulty" in vertex.kind for vertex in picture.vertices]


def test_an_unreachable_proxy_is_not_an_absence_of_faults():
    text = rendered(view_of(report=NodeFaultReport(checked=(DISK,), problems=("Link faults are unknown.",))))

    assert [("unknown", "Link faults are unknown.")] == re.findall(r'<li class="(\w+)"><span>([^<]*)', text)
    assert "active fault" not in text


def test_a_cluster_without_fault_injection_is_drawn_without_a_word_about_faults():
    view = view_of()
    for node in view.nodes:
        node.reported, node.faults = replace(node.reported, reports_faults=False), None
    text = rendered(view)

    assert ("All links work." in text, "Injected faults" in text) == (True, False)


@pytest.mark.parametrize(
    ("view", "cells"),
    [
        (view_of(), ["follower", "up"]),
        (view_of(silent={"n3": "down"}), ["unknown", "down"]),
        (view_of(silent={"n3": "unknown host"}), ["unknown", "unreachable unknown host"]),
        (view_of(roles={"n3": "failed"}), ["none", "failed"]),
    ],
)
def test_the_role_column_holds_a_role_and_the_state_has_its_own(view, cells):
    row = rendered(view).partition('<tr data-key="n3">')[2]

    assert cells == [re.sub("<[^>]*>", "", cell) for cell in re.findall("<td>(.*)</td>", row)[:2]]


def test_a_cluster_that_is_too_large_is_only_listed():
    assert "too many nodes to draw" in rendered(view_of([f"n{number}" for number in range(NODES_MAX + 1)]))


def test_faults_stay_on_the_charts_for_ten_minutes_although_their_node_restarts_and_the_proxy_stops():
    history = FaultHistory()
    history.update(view_of(periods=[FaultPeriod(LINK, "cut", "", 9_000, 4_000), FaultPeriod(DISK, "disk n2", "", 1_000)]), NOW_MS)
    history.update(view_of(report=NodeFaultReport(checked=(DISK,)), incarnation=2), NOW_MS + 5_000)

    assert [("cut", -9_000, -4_000, True), ("disk n2", -1_000, 0, False)] == [
        (each.label, each.start_ms - NOW_MS, each.end_ms - NOW_MS, each.has_ended) for each in history
    ]
    history.update(view_of(report=NodeFaultReport(), incarnation=2), NOW_MS + 599_000)
    assert ["disk n2"] == [each.label for each in history]


def test_ended_faults_are_listed_in_words():
    text = rendered(view_of(periods=[FaultPeriod(LINK, "cut", "cut on <n1>", 9_000, 4_000), FaultPeriod(LINK, "drop", "drop 1%", 1_000)]))

    assert [("cut on &lt;n1&gt;", "for 5 s, until 4 s ago")] == re.findall(r'<li class="link">([^<]*) <span class="soft">([^<]*)', text)
