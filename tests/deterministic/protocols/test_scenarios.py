"""Every scenario of tests/scenarios, played on the engine that its name begins with, gives the output that its file shows.
QUORATE_REWRITE=1 writes what it gives instead.

How to write one: docs/testing/scenarios.md. The examples in the manual are played here too.
"""

import os
import re
from pathlib import Path

import pytest

from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.scenario import VERBS, Scenario, ScenarioError
from quorate.testkit.engine_simulator.scenario.variants import load
from tests.support.paths import ROOT

FOLDER = ROOT / "tests" / "scenarios"
FILES = sorted(FOLDER.glob("*.txt"))
GUIDE = ROOT / "docs/testing/scenarios.md"
REFERENCE = ROOT / "docs/reference/scenario-language.md"
EXAMPLE = re.compile(r"```scenario\n(.*?)```\n", re.DOTALL)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_a_scenario_produces_its_recorded_output(path: Path) -> None:
    reported = path.read_text()
    given = Scenario(load(path.name.partition("_")[0])).run(reported, path.name)
    if os.environ.get("QUORATE_REWRITE"):
        path.write_text(given)
        reported = given

    assert reported == given, f"{path.name}: if the new output is right, QUORATE_REWRITE=1 writes it"


def test_no_scenario_breaks_an_invariant() -> None:
    assert [] == [path.name for path in FILES if "VIOLATION" in path.read_text()]


def test_there_are_scenarios() -> None:
    assert len(FILES) >= 9


# --- the guide ---


@pytest.mark.parametrize("page", [GUIDE, REFERENCE], ids=lambda page: page.name)
def test_every_example_in_the_manual_gives_what_it_shows(page: Path) -> None:
    text = page.read_text()

    def play(block: re.Match[str]) -> str:
        return f"```scenario\n{Scenario(RAFT).run(block[1], page.name)}```\n"

    played = EXAMPLE.sub(play, text)
    if os.environ.get("QUORATE_REWRITE"):
        page.write_text(played)
        text = played

    assert text == played, f"{page.name}: if the new output is right, QUORATE_REWRITE=1 writes it"


def used(texts: list[str]) -> set[str]:
    """The verbs of the commands in these scenarios, those behind `quietly` too."""
    found: set[str] = set()
    for text in texts:
        for block in text.split("\n\n"):
            for line in block.partition("----")[0].splitlines():
                words = line.split()
                if words and words[0] != "#":
                    found.update(words[:2] if words[0] == "quietly" else words[:1])
    return found


def test_the_reference_lists_every_verb_as_it_is() -> None:
    section = REFERENCE.read_text().partition("## Verbs\n")[2].partition("\n## ")[0]
    listed = re.findall(r"^\| `(.+?)` \| (.+?) \|$", section, re.MULTILINE)

    assert sorted((verb.usage.replace("|", "\\|"), verb.meaning) for verb in VERBS.values()) == sorted(listed)


def test_every_verb_has_an_example_in_the_manual_and_is_used_by_a_scenario() -> None:
    assert set(VERBS) == used(EXAMPLE.findall(GUIDE.read_text() + REFERENCE.read_text()))
    assert set(VERBS) == used([path.read_text() for path in FILES])


# --- mistakes ---


MISTAKES = {
    "dance n1": "unknown command; the commands are break bridge campaign",
    "quietly": "the command is missing (in the command 'quietly'); usage: quietly COMMAND",
    "quietly dance": "unknown command",
    "tick": "the node is missing (in the command 'tick'); usage: tick NODE [COUNT]",
    "tick n9": "unknown node 'n9'; the nodes are n1 n2 n3 (in the command 'tick n9')",
    "tick n1 soon": "COUNT must be an integer, got 'soon'",
    "tick n1 -3": "COUNT must be at least 0, got -3",
    "tick n1 2 3": "unexpected argument '3' (in the command 'tick n1 2 3')",
    "wait 1000000": "COUNT must be at most 10000",
    "clock n1 drift 1000000": "PPM must be at most 900000",
    "restart n1": "n1 is already running",
    "resume n1": "n1 is not paused",
    "cluster 0": "COUNT must be at least 1, got 0",
    "cluster 10": "COUNT must be at most 9, got 10",
    "cluster 3 speed=9": "expected option=value, got 'speed=9'; the options of raft are heartbeat_ticks",
    "cluster 3 election_ticks": "expected option=value, got 'election_ticks'",
    "cluster 3 election_ticks=x": "election_ticks must be an integer, got 'x'",
    "cluster 3 election_ticks=2": "election_ticks (2) must be at least 3 times heartbeat_ticks",
    "deliver n1>n9": "unknown node 'n9'",
    "deliver >": "a link must have the form 'n1>n2', 'n1>', '>n1' or 'n1', got '>'",
    "tick n1 10001": "COUNT must be at most 10000",
    "drop n1>n2#0": "the position after # must be at least 1, got 0",
    "engines raft": "`engines` must come before `cluster`",
    "on zab step": "the `engines` command lists raft, but not 'zab'",
    "cut": "`cut` requires at least one LINK argument",
    "partition n1 n2": "/ between two groups of nodes is missing",
    "partition n1 / n1": "expected two non-empty, disjoint groups of nodes separated by '/'",
    "change n1 sack n2": "the change must be add or promote or promote_by_hand or remove, got 'sack'",
    "change n1 add m4": "a node name must be 'n' followed by a number from 1 to 99, got 'm4'",
    "change n1 add n1000": "a node name must be 'n' followed by a number from 1 to 99, got 'n1000'",
    "change n1 add n4 soon": "the last argument must be promote, got 'soon'",
    "expect luck": "the condition must be leader or term",
    "expect leader n9": "unknown node 'n9'",
    "settle n1": "unexpected argument 'n1'",
    "clock n1 -10001": "COUNT must be at least -10000",
    "kill n1 --torn-tail": "n1 has no unsynced batch; use `hold` to keep a batch from being synced",
    "flip-bit n1": "cannot flip a bit because the log of n1 has fewer than two batches",
    "wipe-disk n1": "n1 is running; kill it first",
}


@pytest.mark.parametrize("command", MISTAKES)
def test_a_scenario_error_names_the_file_the_line_and_the_valid_choices(command: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        Scenario(RAFT).run(f"# a mistake\ncluster 3\n\n{command}\n----\n", "bad.txt")

    assert str(caught.value).startswith("bad.txt:4: "), caught.value
    assert MISTAKES[command] in str(caught.value)


def test_a_node_that_is_down_does_nothing() -> None:
    for command in ("kill n1", "tick n1", "campaign n1", "snapshot n1", "pause n1"):
        with pytest.raises(ScenarioError, match="n1 is down"):
            Scenario(RAFT).run(f"cluster 3\nkill n1\n{command}\n----\n")


def test_commands_without_an_output_are_named() -> None:
    with pytest.raises(ScenarioError, match=r"no_end\.txt:2: expected a '----' line after the command 'state'"):
        Scenario(RAFT).run("cluster 3\nstate\n", "no_end.txt")


def test_a_scenario_begins_with_a_cluster() -> None:
    with pytest.raises(ScenarioError, match="must begin with the `cluster` command"):
        Scenario(RAFT).run("state\n----\n")


# --- expectations ---

LED = "cluster 3 election_ticks=10 heartbeat_ticks=2 lease_ticks=3\nelect n1\npropose n1 a\nquietly settle\nkill n3\n"

HOLDS = ("leader n1", "term 1", "committed 2 n1 n2", "committed 2", "voters n1 n2 n3", "down n3", "agreement")
HOLDS += ("role follower n2", "values n2 a", "output n3 crashes")
FAILS = {
    "leader n2": "expected the leader to be n2, got n1",
    "leader nobody": "expected the leader to be nobody, got n1",
    "term 2 n2": "expected term of n2 to be 2, got 1",
    "committed 3": "expected commit of n1 to be 3, got 2",
    "committed 2 n3": "expected commit of n3 to be 2, got down",
    "voters n1 n2": "expected the voters to be n1 n2, got n1 n2 n3",
    "role leader": "expected role of n2 to be leader, got follower",
    "values n2": "expected the values of n2 to be none, got a",
    "output n2 crashes": "no line of the output contains 'n2 crashes'",
    "down n2": "expected n2 to be down, got follower term=1",
}


@pytest.mark.parametrize("expectation", HOLDS)
def test_an_expectation_that_holds_prints_nothing(expectation: str) -> None:
    given = Scenario(RAFT).run(f"{LED}----\n\nexpect {expectation}\n----\n")

    assert given.endswith(f"expect {expectation}\n----\nok\n")


@pytest.mark.parametrize("expectation", FAILS)
def test_an_expectation_that_fails_is_an_error_that_no_rewriting_accepts(expectation: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        Scenario(RAFT).run(f"{LED}expect {expectation}\n----\n")

    assert f"scenario:6: expect {expectation}: {FAILS[expectation]}" in str(caught.value)


def test_nodes_that_have_applied_different_histories_fail_the_agreement_check() -> None:
    with pytest.raises(ScenarioError, match="the applied states differ: index 1 on n1, 0 on n2, 1 on n3"):
        Scenario(RAFT).run("cluster 3 election_ticks=10 heartbeat_ticks=2 lease_ticks=3\ncut n2\nelect n1\nexpect agreement\n----\n")


def test_expected_output_must_appear_in_the_order_of_the_expectations() -> None:
    with pytest.raises(ScenarioError, match="no line of the output contains 'n1 leads'"):
        Scenario(RAFT).run(f"{LED}expect output n3 crashes\nexpect output n1 leads\n----\n")


def test_the_engines_command_removes_the_safeguard_that_it_names() -> None:
    assert "VIOLATION" in Scenario(RAFT).run("engines zab raft:VoteNotPersisted\ncluster 3\nelect n1\n----\n")
    with pytest.raises(ScenarioError, match="this scenario is not written for raft"):
        Scenario(RAFT).run("engines zab\ncluster 3\n----\n")
