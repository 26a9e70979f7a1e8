"""`quorate chaos` without a cluster: every fault is a command, usage errors are reported first, and links are described."""

import json
from pathlib import Path

import pytest

from quorate.cli.testkit.chaos_views import as_json, describe_link, event_line, show
from quorate.cluster.client.status import GroupStatus, NodeStatus
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.faults.devices import DeviceState
from quorate.testkit.chaos.faults.injector import ClusterView, NodeView
from quorate.testkit.chaos.faults.links import LinkView
from quorate.testkit.chaos.faults.vocabulary import SYNONYMS, VERBS
from tests.support.cli.command import Command


@pytest.mark.parametrize("verb", VERBS)
def test_every_fault_is_a_command_with_an_example_a_time_to_live_and_json(quorate: Command, verb: str) -> None:
    ran = quorate("chaos", verb, "--help", environment={"COLUMNS": "200"})

    assert 0 == ran.code, ran.err
    assert f"quorate chaos {VERBS[verb].example.replace('>', ':')}" in ran.out
    assert all(option in ran.out for option in ("--for", "--seed", "--data", "--json"))


@pytest.mark.parametrize("word", [*SYNONYMS, "slow_disk"])
def test_fault_aliases_are_commands_too(quorate: Command, word: str) -> None:
    assert 0 == quorate("chaos", word, "--help").code


def test_the_help_of_chaos_lists_everything(quorate: Command) -> None:
    ran = quorate("chaos", "--help")

    assert 0 == ran.code
    assert all(word in ran.out for word in ("heal", "status", "events", *VERBS))


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (("melt", "n1"), "unknown fault 'melt'; the commands are run, scenarios, report, heal, status, events, partition"),
        (("drop", "10"), "a fraction between 0 and 100% such as 10% or 0.1"),
        (("drop", "10%", "--for", "5 parsecs"), "--for: expected a duration such as 250us, 50ms, 3s"),
        (("kill", "n1", "--for", "2h"), "from 1ms to 1h"),
        (("delay", "5ms", "+", "kill", "n1"), "`kill n1` cannot be combined with other faults using `+`"),
        (("drop", "10%", "--lnk", "n1:n2"), "unknown option --lnk; usage: `drop SHARE"),
    ],
)
def test_a_usage_error_is_reported_before_the_cluster_is_looked_up(quorate: Command, words: tuple[str, ...], complaint: str) -> None:
    ran = quorate("chaos", *words)

    assert (2, "") == (ran.code, ran.out)
    assert complaint in ran.err


def test_a_negative_clock_offset_is_not_parsed_as_an_option(quorate: Command) -> None:
    """-1h and -300ms must not be parsed as options, so the only error is the missing cluster."""
    for offset in ("-1h", "-300ms", "-5s"):
        ran = quorate("chaos", "clock", "n1", offset)

        assert (3, True) == (ran.code, "no local cluster" in ran.err), ran


@pytest.mark.parametrize("words", [("drop", "1%"), ("isolate", "n1"), ("events",), ("heal", "x")])
def test_a_cluster_without_a_proxy_says_how_to_start_one(quorate: Command, tmp_path: Path, words: tuple[str, ...]) -> None:
    LocalCluster.create(tmp_path / "plain", nodes=1)
    ran = quorate("chaos", *words, "--data", str(tmp_path / "plain"))

    assert 2 == ran.code
    assert "quorate up --proxy" in ran.err


def test_a_stopped_cluster_is_reported(quorate: Command, tmp_path: Path) -> None:
    place = str(tmp_path / "proxied")
    LocalCluster.create(tmp_path / "proxied", proxied=True)
    silent, dead = quorate("chaos", "cut", "n1:n2", "--data", place), quorate("chaos", "kill", "n1", "--data", place)
    unknown = quorate("chaos", "cut", "n1:n9", "--data", place)

    assert not any(node.running for node in LocalCluster.open(tmp_path / "proxied").record.nodes.values())
    assert (3, True) == (silent.code, "the fault proxy at " in silent.err and " is not responding" in silent.err)
    assert (2, True) == (dead.code, f"n1 is not running; start it with `quorate --data {place} start n1`" in dead.err)
    assert (2, True) == (unknown.code, "unknown node 'n9'; the nodes are n1, n2, n3" in unknown.err)


def test_the_status_shows_the_nodes_although_the_proxy_is_dead(quorate: Command, tmp_path: Path) -> None:
    LocalCluster.create(tmp_path / "proxied", proxied=True)
    shown = quorate("chaos", "status", "--data", str(tmp_path / "proxied"))
    replies = json.loads(quorate("chaos", "status", "--json", "--data", str(tmp_path / "proxied")).out)

    assert 0 == shown.code, shown
    assert ["n1    down", "n2    down", "n3    down"] == shown.out.splitlines()[1:4]
    assert "the fault proxy at " in shown.out and " is not responding" in shown.out
    assert (True, False, ["n1", "n2", "n3"]) == (replies["proxy"], replies["proxy_answers"], [*replies["nodes"]])


def link(**fault: object) -> LinkView:
    return LinkView("n1>n2", "faulty", "message", "x", fault, {})


@pytest.mark.parametrize(
    ("replies", "words"),
    [
        (LinkView("n1>n2", "open", "message", "", {}, {}), "open"),
        (LinkView("n1>n2", "toxic", "stream", "", {}, {}), "toxics"),
        (link(cut=True), "cut"),
        (link(delay_ns=50_000_000), "50ms"),
        (link(delay_ns=20_000_000, jitter_ns=60_000_000, jitter="uniform"), "50±30ms uniform"),
        (link(delay_ns=50_000_000, jitter_ns=30_000_000, jitter="pareto"), "50±30ms pareto"),
        (link(drop_ppm=100_000, duplicate_ppm=1, reorder_ppm=5_000), "drop 10%, double 0.0001%, reorder 0.5%"),
        (link(bytes_per_s=1_000_000), "1MB/s"),
        (link(refuse=True, reset_after_ns=0), "refuse, reset"),
        (link(half_open=True), "half open"),
        (link(slicer={"average_bytes": 5}, close_after_bytes=9), "sliced, limited"),
        (link(first=3), "faulty"),
    ],
)
def test_link_faults_are_described_in_words(replies: LinkView, words: str) -> None:
    assert words == describe_link(replies)


def seen() -> ClusterView:
    leads = NodeStatus(node="n1", ready=True, groups={"default": GroupStatus(role="leader", term=3)})
    bad = DeviceState(True, {"sync_delay_ms": 20}, 4_000, clock_offset_ms=-5_000, clock_drift_ppm=200, clock_ends_in_ms=900)
    links = {name: LinkView(name, "open", "message", "", {}, {"dropped": 7}) for name in ("n1>n2", "client>n1", "n1>client")}
    links["n2>n1"] = LinkView("n2>n1", "faulty", "message", "cut-1", {"cut": True}, {})
    return ClusterView(
        {"n1": NodeView("running", leads, bad), "n2": NodeView("paused", None, None)}, links, {"cut-1": 2.5, "old-1": 9.0}, True
    )


def test_the_status_is_a_table_of_nodes_and_one_of_links(capsys: pytest.CaptureFixture[str]) -> None:
    show(seen())
    out = capsys.readouterr().out.splitlines()

    assert "n1    running  leader     3  slow by 20ms (4 s left)  -5 s, +200 ppm (900 ms left)" == out[1]
    assert "n2    paused" == out[2]
    assert ["FROM \\ TO  n1   n2", "n1 >            open", "n2 >       cut"] == out[4:7]
    assert "cut-1: applies to n2>n1, expires in 2 s; run `quorate chaos heal cut-1` to end it." == out[7]
    assert out[8].startswith("old-1: currently applies to no link")


def test_the_status_lists_the_faults_that_damage_data(capsys: pytest.CaptureFixture[str]) -> None:
    view = ClusterView(seen().nodes, member_faults=["roll-back-disk n2"])
    show(view)

    assert "roll-back-disk n2 is active" in capsys.readouterr().out
    assert ["roll-back-disk n2"] == as_json(view)["member_faults"]


def test_the_status_is_available_as_json() -> None:
    replies = json.loads(json.dumps(as_json(seen())))

    assert {"does": "cut", "state": "faulty", "mode": "message", "by": "cut-1", "counts": {}} == replies["links"]["n2>n1"]
    assert ("leader", 3, {"sync_delay_ms": 20}, -5_000) == tuple(
        replies["nodes"]["n1"][name] for name in ("role", "term", "disk", "clock_offset_ms")
    )
    assert ("paused", False, None) == tuple(replies["nodes"]["n2"][name] for name in ("process", "answers", "role"))


def test_an_event_is_printed_on_one_line() -> None:
    event = {"event": "healed", "number": 7, "time_ns": 1_500_000_000, "id": "cut-1", "links": ["n1>n2", "n2>n1"]}

    assert "7        1.500 healed  id=cut-1  links=n1>n2,n2>n1" == event_line(event, is_json=False)
    assert event == json.loads(event_line(event, is_json=True))
