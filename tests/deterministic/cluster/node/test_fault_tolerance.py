"""The stated fault tolerance is real, and no membership change stops writes."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from quorate.cli.cluster.overview import as_json
from quorate.cluster.client import Client
from quorate.cluster.client.change_checks import objection_to
from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeAlarm, NodeStatus, PeerStatus, decode_status
from quorate.cluster.config.settings import StoreConfig
from quorate.cluster.dashboard import page
from quorate.cluster.overview.diagnosis import describe_state, link_alarms, other_groups, spare
from quorate.cluster.overview.view import NodeView, View
from quorate.errors import ChangeRefused
from quorate.protocols.core import AddLearner, Member, PromoteLearner, RemoveMember
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, allow_growth, do, is_quiet
from tests.support.seeds import first_in_gate

STALLED = {"alarms": (NodeAlarm("disk_stalled"),)}
BEHIND = {"group": {"caught_up": False, "applied": 1}}
UNELECTABLE = {"group": {"priority": 0}}
LOW = {"is_low_on_disk": True}
SMALL = {"quota_bytes": 50}


def cut(*names: str) -> dict:
    return {"peers": tuple(PeerStatus(name, "no route") for name in names)}


def statuses(voters: str, faults: dict) -> dict[str, NodeStatus]:
    """The node `a` leads. A fault is None for a node that is down, and otherwise consists of status fields."""
    members = tuple(MemberStatus(name, active=faults.get(name, {}) is not None) for name in voters)
    found = {}
    for name, fault in ({name: {} for name in voters} | faults).items():
        if fault is not None:
            fields = {"peers": (PeerStatus("a"),), "quota_bytes": 100, "data_bytes": 50, "store_bytes": 70, "protocol": 8} | fault
            group = GroupStatus(role="leader" if name == "a" else "follower", leader="a", commit=9, applied=9, members=members)
            found[name] = NodeStatus(name, **{"groups": {"default": replace(group, **fields.pop("group", {}))}} | fields)
    return found


@pytest.mark.parametrize(
    ("voters", "faults", "left", "words"),
    [
        ("abc", {"b": cut("c")}, 0, "not all voters can reach each other"),
        ("abc", {"c": cut("b")}, 0, "not all voters can reach each other"),
        ("abc", {"a": cut("c")}, 0, "c is responding, but has no contact"),
        ("abc", {"a": cut("b", "c")}, -1, "too few"),
        ("abc", {"b": cut("x"), "x": cut("b")}, 1, "Not a member: x"),
        ("abc", {"b": STALLED}, 0, "its disk is stalled"),
        ("abc", {"b": STALLED, "c": STALLED}, -1, "waiting for a stalled disk"),
        ("abc", {"b": STALLED | BEHIND}, 0, "fail. b is responding, but its disk"),
        ("abc", {"b": {"group": {"role": "failed"}, "alarms": (NodeAlarm("file_damaged"),)}}, 0, "participating: follow its alarm"),
        ("abc", {"b": BEHIND}, 0, "8 entries behind"),
        ("abc", {"b": {"groups": {}}}, 0, "not serving this group"),
        ("abc", {"b": UNELECTABLE}, 1, "fail."),
        ("abc", {"b": UNELECTABLE, "c": UNELECTABLE}, 0, "priority 0 (b, c)"),
        ("abcde", {"b": cut("c")}, 1, "reach each other"),
        ("abcde", {"b": cut("c") | STALLED}, 1, "fail."),
        ("abcde", {"b": cut("d", "e"), "c": cut("d", "e")}, 0, "reach each other"),
    ],
)
def test_the_text_the_json_and_the_dashboard_state_the_same_tolerance(voters: str, faults: dict, left: int, words: str) -> None:
    view = View([NodeView(name, "", status) for name, status in statuses(voters, faults).items()], is_local=False)

    assert left == as_json(view)["spare_voters"]
    assert words in describe_state(view)
    assert (left >= 0) == (f"; {left} more can fail" in describe_state(view))
    assert (f"<b>{left}</b> more can fail" if left >= 0 else "cannot write") in page.render(view, (), node="a", unix_ms=0)


def test_a_group_from_which_a_node_was_removed_has_its_own_tolerance() -> None:
    found = statuses("abc", {})
    for name, status in statuses("ab", {"c": BEHIND}).items():
        found[name].groups["orders"] = status.groups["default"]
    view = View([NodeView(name, "", status) for name, status in found.items()], is_local=False)

    assert (1, 0) == (spare(view), spare(view.of_group("orders")))
    assert "2 groups: a leads default, orders. In orders, whose voters are a, b, 0 more can fail." == other_groups(view)


ADD = AddLearner(Member("x", 9, "disk", voter=False, promote=True))


@pytest.mark.parametrize(
    ("voters", "faults", "change", "words"),
    [
        ("abc", {"x": SMALL}, ADD, "quota of x"),
        ("abc", {"x": SMALL}, PromoteLearner("x"), "quota of x"),
        ("abc", {"x": {"quota_bytes": 60}}, ADD, ""),  # The history does not count.
        ("abc", {"x": {"quota_bytes": 0}}, ADD, ""),
        ("a", {"a": SMALL, "x": SMALL}, ADD, ""),  # A full cluster can still replace a machine.
        ("abc", {"c": None, "x": None}, ADD, ""),
        ("ab", {"b": LOW, "x": LOW}, ADD, "low on disk (b, x)"),
        ("abcd", {"b": LOW, "c": LOW}, RemoveMember("d"), "low on disk (b, c)"),
        ("abcd", {"b": LOW, "c": LOW, "d": None}, RemoveMember("d"), ""),
        ("abc", {"b": LOW, "c": LOW}, RemoveMember("a"), ""),
        ("abc", {"b": cut("c")}, RemoveMember("a"), "link between b and c"),
        ("abc", {"b": cut("c")}, RemoveMember("b"), ""),
        ("abc", {"a": cut("b")}, RemoveMember("c"), "link between a and b"),
        ("abc", {"b": cut("c") | {"engine": "logship"}}, RemoveMember("a"), ""),
        ("abc", {"b": STALLED}, RemoveMember("c"), "b has a stalled disk"),
        ("abc", {"b": STALLED, "c": STALLED}, RemoveMember("c"), ""),
        ("abc", {"b": BEHIND}, RemoveMember("c"), "b is 8 entries behind"),
        ("a", {"x": STALLED}, PromoteLearner("x"), "x has a stalled disk"),
    ],
)
def test_a_change_is_refused_if_it_stops_writes_and_repairs_nothing(voters: str, faults: dict, change, words: str) -> None:
    reported = statuses(voters, faults)
    objection = objection_to(change, reported["a"].groups["default"], reported)

    assert words in objection if words else "" == objection


@contextmanager
def running(settings: RunSettings, **updates: dict) -> Iterator[tuple[SimulatedCluster, Client]]:
    with SimulatedCluster(1, settings) as cluster:
        for name, update in updates.items():
            cluster.hosts[name].config = cluster.hosts[name].config.model_copy(update=update)
        cluster.start()
        client, _ = cluster.client("c1")
        do(cluster, client.put("x", "0", timeout=30))
        assert settings.joining or cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        yield cluster, client


def view_after(cluster: SimulatedCluster, seconds: int) -> View:
    cluster.run_for(seconds * SECOND)
    return View(
        [NodeView(name, "", decode_status(host.node.status()) if host.is_up else None) for name, host in cluster.hosts.items()], False
    )


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_a_one_way_cut_between_followers_is_reported_and_keeps_the_leader_from_being_removed(engine: str) -> None:
    with running(RunSettings(engine=engine)) as (cluster, client):
        leader = cluster.leader()
        one, other = sorted(cluster.hosts.keys() - {leader})
        cluster.set([(one, other)], Rule(cut=True))
        view = view_after(cluster, 7)
        assert (0, [(one, other)]) == (spare(view), list(view.broken_links))
        with pytest.raises(ChangeRefused, match=f"link between {one} and {other}"):
            do(cluster, client.remove_member(leader))

        cluster.restore()
        assert 1 == spare(view_after(cluster, 5))
        cluster.hosts[leader].crash(power_loss=False)
        do(cluster, client.put("x", "1", timeout=30))
        assert [] == list(link_alarms(view_after(cluster, 0))), "a node that is down is not a broken link"


@pytest.mark.full
@pytest.mark.interpreted("patches PeerLink.send")
def test_only_the_open_link_whose_probes_go_unanswered_is_broken() -> None:
    with running(RunSettings()) as (cluster, _):
        network = cluster.hosts["n2"].node.opened.network
        network.links["n3"].send = lambda frame, *about: None

        assert {("n2", "n3"): ["n2 gets no response from n3 at n3:7000", "n3 gets no response from n2 at n2:7000"]} == view_after(
            cluster, 7
        ).broken_links


def test_a_node_that_is_too_small_for_the_data_votes_only_by_force() -> None:
    small = {"store": StoreConfig.model_construct(quota_mib=1), "priority": 0}
    with running(RunSettings(nodes=1, joining=1), n2=small) as (cluster, client):
        allow_growth(cluster)
        for key in "abc":
            do(cluster, client.put(key, bytes(400_000)))
        addresses = {"peer_address": "n2:7000", "client_address": "n2:7001"}
        with pytest.raises(ChangeRefused, match=r"adding n2 would stop writes: the cluster stores 1\.1 MiB"):
            do(cluster, client.add_member("n2", **addresses))
        do(cluster, client.add_member("n2", **addresses, promote=False))
        assert [-1, 0] == [node.group.priority for node in view_after(cluster, 1).nodes]
        with pytest.raises(ChangeRefused, match="promoting n2 would stop writes"):
            do(cluster, client.promote_member("n2"))

        do(cluster, client.promote_member("n2", force=True))
        assert view_after(cluster, 2).leader.reported.is_over_quota
        do(cluster, client.remove_member("n2"))


def test_both_ends_report_a_link_that_connects_in_only_one_direction() -> None:
    with running(RunSettings()) as (cluster, _):
        link = cluster.hosts["n2"].node.opened.network.links["n3"]
        link.addresses = ["n3:7999"]
        link.drop("the port is blocked")

        assert [["n2 cannot connect to n3 at n3:7999", "n3 has no connection from n2"]] == [*view_after(cluster, 1).broken_links.values()]
