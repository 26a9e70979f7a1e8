"""The parsing of scenario files, and the errors for invalid ones."""

from pathlib import Path

import pytest

from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.faults.kinds import Isolate, Kill
from quorate.testkit.chaos.scenario import Expectations, Load
from quorate.testkit.chaos.yaml_tree import BadScenario

GOOD = """\
name: mine
doc: >
  What it
  shows.
engine: zab
cluster:
  nodes: 5
  settings: {timing: {election_timeout_ms: 500}}
duration: 1m
load: {rate: 300, hot: 50%, timeout: 500ms, exactly_once: false}
schedule:
  - {at: 2s, for: 1.5s, fault: kill leader}
  - {after: 500ms, fault: isolate n5}
random:
  faults: [pause random, drop 10%]
  every: 2s
  for: 1s..3s
  together: 1
expect: {recover_within: 20, converge_within: 1m, snapshots: true, control: true}
"""


def test_a_scenario_is_parsed_from_its_file() -> None:
    made = scenario_files.from_text(GOOD, "mine.yaml")

    assert ("mine", "What it shows.", "zab", 5, 60.0) == (made.name, made.doc, made.engine, made.nodes, made.duration_s)
    assert {"timing": {"election_timeout_ms": 500}} == made.settings
    assert Load(rate=300, hot=0.5, timeout_s=0.5, exactly_once=False) == made.load
    assert [(Kill(("leader",)), 2.0, 1.5), (Isolate("n5"), None, 3.0)] == [(step.fault, step.at_s, step.for_s) for step in made.schedule]
    assert made.random is not None
    assert ((2.0, 2.0), (1.0, 3.0), 1) == (made.random.every_s, made.random.for_s, made.random.together)
    assert Expectations(20, 60.0, snapshots=True, control=True) == made.expect


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        (
            "fault: kill leader",
            "fault: murder leader",
            r"mine\.yaml:12: schedule\[0\]\.fault: unknown fault 'murder'; the available faults are partition, isolate",
        ),
        (
            "fault: isolate n5",
            "fault: isolate n6",
            r"mine\.yaml:13: schedule\[1\]\.fault: isolate: unknown node 'n6'; the nodes are n1, n2",
        ),
        ("for: 1.5s", "for: 1.5 parsecs", r"mine\.yaml:12: schedule\[0\]\.for: expected a duration such as 250us, 50ms"),
        (
            "for: 1.5s",
            "fro: 1.5s",
            r"mine\.yaml:12: schedule\[0\]\.fro: unknown field; the accepted fields are fault, at, after, every, for",
        ),
        (
            "at: 2s",
            "at: 2s, every: 3s",
            r"mine\.yaml:12: schedule\[0\]: expected exactly one of the fields `at`, `after` and `every`, got `at` and `every`",
        ),
        (
            "at: 2s",
            "after: 2s",
            r"mine\.yaml:12: schedule\[0\]\.after: the first step cannot use `after`, because there is no previous step",
        ),
        ("at: 2s", "every: 1s", r"mine\.yaml:12: schedule\[0\]\.every: the `every` interval must be at least the fault's duration"),
        ("at: 2s", "at: 1m", r"mine\.yaml:12: schedule\[0\]: this step ends 61\.5s into the fault phase, but the phase lasts only 60s"),
        ("fault: isolate n5", "for: 1m, fault: isolate n5", r"mine\.yaml:13: schedule\[1\]: this step ends 64s into the fault phase"),
        ("at: 2s", "every: 2s", r"mine\.yaml:13: schedule\[1\]: this step is never reached because the previous step uses `every`"),
        ("for: 1s..3s", "for: 1s..61s", r"mine\.yaml:17: random\.for: a fault can last up to 61s, but the fault phase lasts only 60s"),
        (", fault: kill leader", "", r"mine\.yaml:12: schedule\[0\]: the required field `fault` is missing"),
        ("drop 10%", "drop 110%", r"mine\.yaml:15: random\.faults\[1\]: .*share: expected a fraction .* 10% or 0\.1"),
        ("for: 1s..3s", "for: 3s..1s", r"mine\.yaml:17: random\.for: a range must start with the shorter duration, got '3s\.\.1s'"),
        ("nodes: 5", "nodes: 0", r"mine\.yaml:7: cluster\.nodes: expected a number from 1 to 7, got '0'"),
        ("nodes: 5", "nodes: many", r"mine\.yaml:7: cluster\.nodes: expected a number from 1 to 7, got 'many'"),
        ("nodes: 5", "nodes: [5]", r"mine\.yaml:7: cluster\.nodes: expected a number from 1 to 7, got a list"),
        (
            "election_timeout_ms: 500",
            "election_ms: 500",
            r"mine\.yaml:8: cluster\.settings: .*timing\.election_ms: no such setting; accepted",
        ),
        ("election_timeout_ms: 500", "election_timeout_ms: 5", r"mine\.yaml:8: cluster\.settings: .*greater than or equal to 100"),
        ("engine: zab", "engine: rafft", r"mine\.yaml:5: engine: expected one of raft, zab, .*got 'rafft'"),
        ("hot: 50%", "hot: 0", r"mine\.yaml:10: load\.hot: expected a fraction"),
        ("rate: 300", "rate: 0.5", r"mine\.yaml:10: load\.rate: expected a number from 1"),
        ("exactly_once: false", "exactly_once: maybe", r"mine\.yaml:10: load\.exactly_once: expected true or false, got 'maybe'"),
        ("snapshots: true", "snapshots: 2", r"mine\.yaml:19: expect\.snapshots: expected true or false, got '2'"),
        ("duration: 1m", "duration: 1m\nduration: 2m", r"mine\.yaml:10: duration: this field is given more than once"),
        ("name: mine\n", "", r"mine\.yaml:1: the required field `name` is missing; the accepted fields are name, doc"),
        ("engine: zab", "engine: [zab", r"mine\.yaml:6: not valid YAML"),
        ("engine: zab", "engine: &a zab\nload: *a", r"mine\.yaml:6: YAML aliases are not supported; replace `\*a`"),
        ("schedule:", "schedule: nothing\nrest:", r"mine\.yaml:12: rest: unknown field"),
        ("faults: [pause random, drop 10%]", "faults: nothing", r"mine\.yaml:15: random\.faults: expected a list"),
    ],
)
def test_an_error_names_the_line_the_field_and_the_accepted_values(old: str, new: str, complaint: str) -> None:
    assert old in GOOD

    with pytest.raises(BadScenario, match=complaint):
        scenario_files.from_text(GOOD.replace(old, new, 1), "mine.yaml")


@pytest.mark.parametrize(
    ("fault", "complaint"),
    [
        ("kill client", "kill: unknown node 'client'; the nodes are n1, n2, n3"),
        ("isolate client", "isolate: unknown node 'client'"),
        ("isolate follower", "isolate: 'follower' must select exactly one node, but it selects n2, n3"),
        (
            "ring",
            "ring: this partition shape does not cut any links in a cluster of this size; for example, a ring needs at least four nodes",
        ),
        ("partition n1,leader / n2,n1", "partition: n1 appears more than once"),
        ("drop 10% --only Appendd", "drop: unknown message type 'Appendd' in the \"only\" field; the types are "),
        ("corrupt 1% --link client>n1", 'corrupt: client>n1 is a client link and does not support "corrupt"'),
        ("duplicate 1% --link n1>client", "duplicate: n1>client is in stream mode, which cannot duplicate or reorder frames"),
        ("flapping 1us", "flapping: shape.flapping.half_period_ms: Input should be greater than or equal to 1"),
    ],
)
def test_an_inapplicable_fault_is_refused_before_the_cluster_starts(fault: str, complaint: str) -> None:
    """Such a fault used to start a cluster first. If the seed drew it, it was skipped each time, and the run passed."""
    head = "name: x\ndoc: y.\n"
    for text in (f"{head}schedule: [{{at: 0s, fault: '{fault}'}}]", f"{head}random: {{faults: ['{fault}']}}"):
        with pytest.raises(BadScenario) as caught:
            scenario_files.from_text(text, "x.yaml")
        assert complaint in str(caught.value)


@pytest.mark.parametrize("fault", ["corrupt 1% --part forged", "delay 1ms + corrupt 1% --part forged"])
def test_forged_frames_are_for_runs_that_must_fail(fault: str) -> None:
    head = "name: x\ndoc: y.\n"
    for text in (f"{head}schedule: [{{at: 0s, fault: '{fault}'}}]\n", f"{head}random: {{faults: ['{fault}']}}\n"):
        with pytest.raises(BadScenario, match=r"x\.yaml:1: a fault that forges frames requires .*control: true.*malicious node"):
            scenario_files.from_text(text, "x.yaml")
        assert scenario_files.from_text(f"{text}expect: {{control: true}}\n", "x.yaml").expect.control


@pytest.mark.parametrize(
    "text", ["", "just words", "- a\n- b", "name: x\ndoc: y", "\x00", pytest.param("[" * 2_000, marks=pytest.mark.full), "a: 1\n---\nb: 2"]
)
def test_an_invalid_scenario_is_refused_with_the_file_name(text: str) -> None:
    with pytest.raises(BadScenario, match=r"^mine\.yaml"):
        scenario_files.from_text(text, "mine.yaml")


def test_an_unknown_scenario_name_lists_the_known_names() -> None:
    with pytest.raises(BadScenario, match=r"unknown scenario 'nothing'.*leader-kill-loop"):
        scenario_files.find("nothing")
    with pytest.raises(BadScenario, match=r"cannot read .*none\.yaml"):
        scenario_files.find("./none.yaml")


def test_a_scenario_is_loaded_by_path(tmp_path: Path) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text(GOOD)

    assert "mine" == scenario_files.find(str(path)).name


@pytest.mark.parametrize("name", scenario_files.names())
def test_every_bundled_scenario_is_valid_and_named_after_its_file(name: str) -> None:
    made = scenario_files.named(name)

    assert name == made.name
    assert made.expect.control == name.startswith("control-")
    assert made.doc.endswith(".")


def test_the_expected_scenarios_are_bundled() -> None:
    promised = """leader-kill-loop rolling-pause minority-partition majority-partition one-way bridge majorities-ring flapping
    jitter-and-reorder drop-and-duplicate corrupt-frames slow-disk full-disk clock-jumps membership-churn snapshot-catch-up lost-writes
    all-crash-restart everything control-lying-disks control-no-sessions control-log-shipping"""

    assert set() == set(promised.split()) - set(scenario_files.names())
