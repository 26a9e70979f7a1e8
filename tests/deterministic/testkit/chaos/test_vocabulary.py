"""The syntax of live faults: parsing, round trips and error messages."""

import pytest

from quorate.testkit.chaos.faults.kinds import (
    Bandwidth,
    Clock,
    Corrupt,
    Cut,
    Delay,
    Drop,
    Duplicate,
    FailDisk,
    Fault,
    Flapping,
    Isolate,
    Jitter,
    Kill,
    LimitData,
    LinkFault,
    Minority,
    Mix,
    NotAFault,
    OneWay,
    Partition,
    Pause,
    Refuse,
    Reorder,
    Reset,
    Slicer,
    SlowClose,
    SlowDisk,
    Tear,
    Transfer,
    blocks_links,
)
from quorate.testkit.chaos.faults.vocabulary import SYNONYMS, VERBS, check_nodes, nodes_in, parse
from quorate.testkit.fault_names import ENGINE_FAULTS, NODE_FAULTS
from quorate.testkit.proxy.api.payloads import TransactionPayload
from tests.support.paths import ROOT

NAMES = ("n1", "n2", "n3")


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("partition n1,n2 / n3", Partition((("n1", "n2"), ("n3",)))),
        ("partition n1 , n2/n3", Partition((("n1", "n2"), ("n3",)))),
        ("partition n1 | n2 | n3", Partition((("n1",), ("n2",), ("n3",)))),
        ("halves minority / majority", Partition((("minority",), ("majority",)))),
        ("isolate leader", Isolate("leader")),
        ("minority", Minority()),
        ("minority leader", Minority("leader")),
        ("one-way n1 / n2,n3", OneWay(("n1",), ("n2", "n3"))),
        ("one_way 'leader>*'", OneWay(("leader",), ("*",))),
        ("flapping 300ms --link leader:all", Flapping(300, links=("leader>*",))),
        ("cut --link n1->n2 --link n2:n1", Cut(links=("n1>n2", "n2>n1"))),
        ("cut n1:n2", Cut(links=("n1>n2",))),
        ("delay 1.5s", Delay(1_500)),
        ("delay 1.5", Delay(1_500)),
        ("slow_link 250us", Delay(0.25)),
        ("jitter 50ms±30ms", Jitter(50, 30)),
        ("jitter 50ms+-30ms --link 'n1>n2' --dist pareto", Jitter(50, 30, "pareto", links=("n1>n2",))),
        ("jitter --dist=normal 0ms+/-30ms", Jitter(0, 30, "normal")),
        ("drop 10%", Drop(0.1)),
        ("drop 0.1", Drop(0.1)),
        ("drop 100% --only Append,Vote --first 2", Drop(1, only=("Append", "Vote"), first=2)),
        ("duplicate 5%", Duplicate(0.05)),
        ("reorder 10% 20ms", Reorder(0.1, 20)),
        ("corrupt 1% --part header", Corrupt(0.01, "header")),
        ("duplicate", Duplicate(0.1)),
        ("reorder n1:n2", Reorder(0.1, 20, links=("n1>n2",))),
        ("reorder 5%", Reorder(0.05, 20)),
        ("corrupt --link n1:n2", Corrupt(0.01, links=("n1>n2",))),
        ("bandwidth 1MB/s", Bandwidth(1_000_000)),
        ("bandwidth 8Mbit/s", Bandwidth(1_000_000)),
        ("bandwidth 1MiB/s --link client:n1", Bandwidth(1 << 20, links=("client>n1",))),
        ("refuse", Refuse()),
        ("reset --after 1m", Reset(60_000)),
        ("tear 0.5%", Tear(0.005)),
        ("jitter 5ms±5ms + drop 1% + duplicate 1%", Mix((Jitter(5, 5), Drop(0.01), Duplicate(0.01)))),
        ("delay 5ms + drop 1% --link n1:n2", Mix((Delay(5, links=("n1>n2",)), Drop(0.01, links=("n1>n2",))))),
        ("corrupt 1% --part forged", Corrupt(0.01, "forged")),
        ("slicer 64B", Slicer(64)),
        ("slicer 1MiB 250us n1:n2", Slicer(1 << 20, 0.25, links=("n1>n2",))),
        ("slow-close 5s", SlowClose(5_000)),
        ("limit_data 100kB", LimitData(100_000)),
        ("kill leader", Kill(("leader",))),
        ("crash n1,n2 --torn-tail", Kill(("n1", "n2"), torn_tail=True)),
        ("kill all --lose-unsynced", Kill(("*",), lose_unsynced=True)),
        ("pause n2", Pause(("n2",))),
        ("clock n3 +5s", Clock(("n3",), 5_000)),
        ("clock n3 -300ms", Clock(("n3",), -300)),
        ("clock n3 drift -200ppm", Clock(("n3",), drift_ppm=-200)),
        ("clock n3 1h drift 200ppm", Clock(("n3",), 3_600_000, 200)),
        ("slow-disk n2 20ms", SlowDisk(("n2",), 20)),
        ("failing-disk n2", FailDisk(("n2",))),
        ("transfer", Transfer()),
    ],
)
def test_a_fault_specification_round_trips(text: str, fault: Fault) -> None:
    assert fault == parse(text)
    assert fault == parse(str(fault)), str(fault)


@pytest.mark.parametrize("verb", VERBS)
def test_every_verb_has_a_valid_example_that_round_trips(verb: str) -> None:
    fault = parse(VERBS[verb].example)

    assert verb == fault.verb
    assert fault == parse(str(fault)), str(fault)
    check_nodes(fault, NAMES)


@pytest.mark.parametrize("fault", [fault for verb in VERBS.values() if isinstance(fault := parse(verb.example), LinkFault)], ids=str)
def test_the_proxy_accepts_every_link_fault(fault: LinkFault) -> None:
    output = TransactionPayload.model_validate({"id": "x", "ttl_s": 1, "faults": [fault.payload()]})

    assert (output.faults[0].links is None) != (output.faults[0].shape is None)


def test_a_mix_is_one_fault_for_the_proxy() -> None:
    fault = parse("jitter 50ms±30ms --link leader:* + drop 10% --link leader:*")
    assert isinstance(fault, Mix)

    expected = {"links": ["leader>*"], "delay_ms": 20, "jitter_ms": 60, "jitter": "uniform", "drop": 0.1, "only": [], "first": 0}
    assert expected == fault.payload()


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "the fault name is missing; the available faults are partition, isolate"),
        ("melt n1", "unknown fault 'melt'; the available faults are partition, isolate"),
        ("partition n1,n2", "groups of nodes separated by /"),
        ("partition n1,n2 / n2", "n2 appears more than once"),
        ("partition n1, / n2", "groups must be comma-separated node names"),
        ("isolate", "isolate: the nodes argument is missing; usage: `isolate NODE`"),
        ("isolate n1,n2", "expected one node, got n1,n2"),
        ("one-way n1", "expected FROM / TO"),
        ("jitter 50ms", "jitter: jitter: expected a delay and its jitter such as 50ms±30ms or 50ms+-30ms"),
        ("jitter 50x±30x", "a duration such as 250us, 50ms, 3s, 1.5m, 1h"),
        ("jitter 10ms±30ms", "the jitter must not exceed the delay"),
        ("jitter 50ms±30ms --dist gauss", "--dist: expected one of uniform, normal, exponential, pareto, got 'gauss'"),
        ("drop 10", "drop: share: expected a fraction between 0 and 100% such as 10% or 0.1"),
        ("drop 0%", "at least 0.0001%"),
        ("drop -1%", "a fraction"),
        ("drop", "drop: the share argument is missing"),
        ("drop 10% 20%", "unexpected argument '20%'"),
        ("drop 10% --forst 2", "unknown option --forst"),
        ("drop 10% --first", "--first needs a value"),
        ("drop 10% --first 0", "an integer from 1 to"),
        ("drop 10% --link n1", "a shell treats > as a redirection, so quote the link or write n1:n2"),
        ("drop 10% --link 'n1>n2>n3'", "--link must have the form source>destination"),
        ("bandwidth", "the bandwidth argument is missing; usage: `bandwidth RATE [--link A>B]...`, for example `bandwidth 1MB/s`"),
        ("bandwidth 1MB", "a bandwidth such as 800B/s"),
        ("bandwidth 0B/s", "a bandwidth"),
        ("limit-data 5", "a size such as 64B, 10kB, 1MB or 1MiB"),
        ("delay 11m", "at most 10m"),
        ("delay 0ms", "greater than 0"),
        ("delay 5 ms", "unexpected argument 'ms'"),
        ("clock n3 5x", "a clock offset such as +5s"),
        ("clock n3 0s", "at least 1ms"),
        ("clock n3 +25h", "at most 24h"),
        ("clock n3 drift 200", "a drift such as 200ppm or -200ppm"),
        ("clock n3", "the offset argument is missing"),
        ("kill n1 --torn-tail --lose-unsynced", "either --lose-unsynced"),
        ("slow-disk n2", "the delay argument is missing"),
        ("kill 'n1", "No closing quotation"),
        ("delay 5ms +", "the fault name is missing"),
        ("delay 5ms + isolate n1", "`isolate n1` cannot be combined with other faults using `+`"),
        ("delay 5ms + kill n1", "`kill n1` cannot be combined with other faults using `+`"),
        ("delay 5ms + jitter 5ms±1ms", "two of the faults joined by `+` both set `delay_ms`"),
        ("delay 5ms n1:n2 + drop 1% n2:n3", "give --link once"),
        ("delay 5ms + drop 10% --only Vote", "a `drop` fault that uses --only or --first cannot be joined"),
    ],
)
def test_an_error_names_the_field_and_what_it_accepts(text: str, complaint: str) -> None:
    with pytest.raises(NotAFault) as refused:
        parse(text)

    assert complaint in str(refused.value), refused.value


@pytest.mark.parametrize("text", ["kill n9", "isolate n9", "drop 1% n1:n9", "delay 1ms n9:* + drop 1% n9:*", "ring n1,n9"])
def test_an_unknown_node_is_reported_with_the_known_nodes(text: str) -> None:
    with pytest.raises(NotAFault, match=r"unknown node 'n9'; the nodes are n1, n2, n3, and the selectors are leader, follower"):
        check_nodes(parse(text), NAMES)


def test_all_node_selectors_are_recognized() -> None:
    assert ("leader", "*") == nodes_in(parse("partition leader / all"))
    assert ("client", "n1", "n2") == nodes_in(parse("delay 5ms --link client:n1,n2"))


def test_the_simulators_name_their_faults_by_the_verbs_of_chaos() -> None:
    verbs = {name.split()[0] for name in (*ENGINE_FAULTS, *NODE_FAULTS)}

    assert {"mix", "heal", "promote", "snapshot"} == verbs - set(VERBS)


def test_the_manual_lists_every_alias_of_a_verb() -> None:
    document = (ROOT / "docs/reference/chaos-scenarios.md").read_text("utf-8")

    assert [] == [alias for alias in SYNONYMS if f"`{alias}`" not in document]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("isolate n1", True),
        ("flapping 300ms", True),
        ("cut --link n1>n2", True),
        ("refuse", True),
        ("black-hole", True),
        ("half-open", True),
        ("reset", True),
        ("drop 100%", True),
        ("delay 5ms + drop 100%", True),
        ("reset --after 500ms", False),
        ("drop 100% --only Append", False),
        ("drop 20% + duplicate 20%", False),
        ("jitter 10ms±10ms", False),
        ("corrupt 1%", False),
        ("tear 1%", False),
        ("bandwidth 1MB/s", False),
    ],
)
def test_faults_that_block_all_traffic_are_identified(text: str, expected: bool) -> None:
    assert expected == blocks_links(parse(text))
