"""Loads scenarios from YAML files, and built-in scenarios by name.

Every mistake in a file, such as an unknown field, node, fault or unit, is reported with its line number.
"""

from collections.abc import Callable, Sequence
from importlib.resources import files
from math import inf
from pathlib import Path

from pydantic import ValidationError

from quorate.cluster.config.loading import load
from quorate.cluster.config.setting_values import Converter
from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.local.directory import ClusterRecord, NodeRecord, Settings, checked_settings, node_settings
from quorate.cluster.node.services import settings_of_services
from quorate.errors import BadRequest, QuorateError
from quorate.inputs.files import expand_path, read_text
from quorate.protocols.engines import ENGINES
from quorate.testkit.chaos.faults import units
from quorate.testkit.chaos.faults.kinds import Fault, LinkFault, NodeFault, NotAFault, forges_frames
from quorate.testkit.chaos.faults.vocabulary import check_nodes, parse
from quorate.testkit.chaos.scenario import (
    BETWEEN_S_DEFAULT,
    DURATION_S_DEFAULT,
    FOR_S_DEFAULT,
    NODES_DEFAULT,
    STABLE_S_DEFAULT,
    TOGETHER_DEFAULT,
    Expectations,
    Load,
    RandomFaults,
    Scenario,
    ScenarioStep,
)
from quorate.testkit.chaos.schedule import ends_s
from quorate.testkit.chaos.yaml_tree import BadScenario, YamlValue, parse_yaml
from quorate.testkit.proxy.api.payloads import FaultPayload, explain
from quorate.testkit.proxy.planning import default_modes, plan_faults
from quorate.testkit.proxy.selectors import Selection

NODES_MAX = 7
CLIENTS_MAX = 1_000
RATE_MAX = 100_000
KEYS_MAX = 10_000
VALUE_BYTES_MAX = 65_536
LARGE_VALUE_BYTES_MAX = 1_500_000
"""The largest value that leaves room for its key in a request."""
SUFFIX = ".yaml"
LOAD_FIELDS = (
    "clients",
    "rate",
    "keys",
    "hot",
    "reads",
    "swaps",
    "lease_reads",
    "value_bytes",
    "large_value_bytes",
    "timeout",
    "exactly_once",
    "stale_reads",
)
STEP_FIELDS = ("fault", "at", "after", "every", "for")
RANDOM_FIELDS = ("faults", "every", "for", "stable", "together")
EXPECT_FIELDS = ("recover_within", "converge_within", "snapshots", "control", "stable_leader", "writes_succeed")
FIELDS = ("name", "doc", "engine", "cluster", "duration", "load", "schedule", "random", "expect")


def names() -> list[str]:
    """Returns the names of the built-in scenarios."""
    return sorted(each.name.removesuffix(SUFFIX) for each in files("quorate.testkit.chaos").joinpath("scenarios").iterdir())


def named(name: str) -> Scenario:
    """Returns the built-in scenario with the given name."""
    found = files("quorate.testkit.chaos").joinpath("scenarios", f"{name}{SUFFIX}")
    if name not in names():
        raise BadScenario(f"unknown scenario {name!r}; give the path of a .yaml file or one of these names: {', '.join(names())}")
    return from_text(found.read_text("utf-8"), f"{name}{SUFFIX}")


def find(word: str) -> Scenario:
    """Loads a scenario by its name or file path."""
    if not word.lower().endswith((".yaml", ".yml")) and "/" not in word:
        return named(word)
    try:
        text = read_text(expand_path(word))
    except (OSError, ValueError) as error:
        raise BadScenario(f"cannot read {word}: {error.strerror if isinstance(error, OSError) else error}") from None
    return from_text(text, word)


def from_text(text: str, source: str) -> Scenario:
    """Parses a scenario. Raises BadScenario with the file, line and field of the first mistake."""
    top = parse_yaml(text, source)
    given = top.fields(*FIELDS, needed=("name", "doc"))
    if "schedule" not in given and "random" not in given:
        raise top.error("the scenario has no faults; add a `schedule` section, a `random` section, or both")
    duration_s = given["duration"].read(units.long_duration_ms) / 1_000 if "duration" in given else DURATION_S_DEFAULT
    nodes, settings = _cluster(given["cluster"]) if "cluster" in given else (NODES_DEFAULT, {})
    cluster = tuple(f"n{number}" for number in range(1, nodes + 1))
    made = Scenario(
        name=given["name"].text(),
        doc=" ".join(given["doc"].text().split()),
        nodes=nodes,
        settings=settings,
        engine=given["engine"].one_of(*ENGINES) if "engine" in given else "",
        duration_s=duration_s,
        load=_load(given["load"]) if "load" in given else Load(),
        schedule=_schedule(given["schedule"], cluster, duration_s) if "schedule" in given else (),
        random=_random(given["random"], cluster, duration_s) if "random" in given else None,
        expect=_expectations(given["expect"]) if "expect" in given else Expectations(),
    )
    faults = [step.fault for step in made.schedule] + ([fault for _, fault in made.random.faults] if made.random is not None else [])
    if not made.expect.control and any(map(forges_frames, faults)):
        raise top.error(
            "a fault that forges frames requires `expect: {control: true}`, which marks the run as expected to fail, because "
            "no consensus engine tolerates a malicious node"
        )
    return made


def _cluster(node: YamlValue) -> tuple[int, Settings]:
    given = node.fields("nodes", "settings")
    nodes = given["nodes"].integer(1, NODES_MAX) if "nodes" in given else NODES_DEFAULT
    settings: Settings = {}
    if "settings" in given:
        plain = given["settings"].plain()
        try:
            settings = checked_settings(Converter().convert(NodeConfig, plain)) if isinstance(plain, dict) else {}
            _validate_settings(settings)
        except (QuorateError, ConfigError) as error:
            raise given["settings"].error(error.message) from None
        if not isinstance(plain, dict):
            raise given["settings"].error(
                "expected node settings, nested as in the configuration file, for example `timing: {lease_ms: 200}`"
            )
    return nodes, settings


def _validate_settings(settings: Settings) -> None:
    """Validates a scenario's node settings, so that a typo is reported when the scenario is loaded instead of making every node fail to
    start.
    """
    sample = ClusterRecord("chaos", "raft", {"n1": NodeRecord(1, "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")}, dict(settings))
    load(None, node_settings(sample, "n1", Path("data")), settings_of_services())


def _seconds(node: YamlValue) -> float:
    return node.read(units.positive_duration_ms) / 1_000


def _load(node: YamlValue) -> Load:
    given = node.fields(*LOAD_FIELDS)
    readers: dict[str, Callable[[YamlValue], float | bool]] = {
        "clients": lambda at: at.integer(1, CLIENTS_MAX),
        "rate": lambda at: at.integer(1, RATE_MAX),
        "keys": lambda at: at.integer(1, KEYS_MAX),
        "hot": lambda at: at.read(units.positive_share),
        "reads": lambda at: at.read(units.share),
        "swaps": lambda at: at.read(units.share),
        "lease_reads": lambda at: at.read(units.share),
        "value_bytes": lambda at: at.integer(16, VALUE_BYTES_MAX),
        "large_value_bytes": lambda at: at.integer(0, LARGE_VALUE_BYTES_MAX),
        "timeout": _seconds,
        "exactly_once": YamlValue.flag,
        "stale_reads": YamlValue.flag,
    }
    values = {name: readers[name](at) for name, at in given.items()}
    if "timeout" in values:
        values["timeout_s"] = values.pop("timeout")
    made = Load(**values)  # type: ignore[arg-type]  # Each value was parsed by the reader for its field.
    if made.reads + made.swaps > 0.95:
        raise node.error(f"`reads` and `swaps` must add up to at most 95% to leave room for writes, got {made.reads + made.swaps:.1%}")
    return made


def _schedule(node: YamlValue, nodes: tuple[str, ...], duration_s: float) -> tuple[ScenarioStep, ...]:
    steps = [_step(each, nodes, first=at == 0) for at, each in enumerate(node.items())]
    if not steps:
        raise node.error("expected at least one step, such as `- {at: 2s, for: 3s, fault: isolate leader}`")
    for each, end_s in zip(node.items(), ends_s(steps)):
        if end_s == inf:
            raise each.error(
                "this step is never reached because the previous step uses `every` and repeats until the run ends; give this "
                "step a start time with `at`"
            )
        if end_s > duration_s:
            raise each.error(
                f"this step ends {end_s:g}s into the fault phase, but the phase lasts only {duration_s:g}s; increase `duration`"
            )
    return tuple(steps)


def _step(node: YamlValue, nodes: tuple[str, ...], *, first: bool) -> ScenarioStep:
    given = node.fields(*STEP_FIELDS, needed=("fault",))
    when = [name for name in ("at", "after", "every") if name in given]
    if len(when) != 1:
        raise node.error(
            f"expected exactly one of the fields `at`, `after` and `every`, got {' and '.join(f'`{name}`' for name in when) or 'none'}"
        )
    if first and "after" in given:
        raise given["after"].error("the first step cannot use `after`, because there is no previous step; use `at` instead")
    for_s = _seconds(given["for"]) if "for" in given else FOR_S_DEFAULT
    moment: dict[str, float] = {name: given[name].read(units.duration_ms) / 1_000 for name in ("at", "after") if name in given}
    if "every" in given:
        moment["every"] = _seconds(given["every"])
        if moment["every"] < for_s:
            raise given["every"].error(
                f"the `every` interval must be at least the fault's duration of {for_s:g}s, got {moment['every']:g}s; otherwise the "
                "repetitions would overlap"
            )
    return ScenarioStep(
        _fault(given["fault"], nodes),
        given["fault"].text(),
        for_s,
        at_s=moment.get("at"),
        after_s=moment.get("after"),
        every_s=moment.get("every"),
    )


def _fault(node: YamlValue, nodes: tuple[str, ...]) -> Fault:
    fault = node.read(lambda _, text: parse(text))
    node.read(lambda *_: _check_possible(fault, nodes))
    return fault


def _check_possible(fault: Fault, nodes: Sequence[str]) -> None:
    """Raises NotAFault if the fault is impossible on a cluster of the given nodes.

    Link faults are validated with the proxy's own code, so that the proxy does not reject them later, during the run.
    """
    check_nodes(fault, nodes)
    modes = default_modes(nodes)
    # Any node can stand in for the leader, because the number of nodes that a selector matches does not depend on which node is the leader.
    selection = Selection(nodes, tuple(modes), 0, nodes[0])
    if isinstance(fault, LinkFault):
        try:
            plan_faults([FaultPayload.model_validate(fault.payload())], selection, modes)
        except ValidationError as problem:
            raise NotAFault(f"{fault.verb}: {explain(problem)}") from None
        except BadRequest as error:
            raise NotAFault(f"{fault.verb}: {error.message}") from None
    elif isinstance(fault, NodeFault) and fault.nodes and not any(selection.nodes(name) for name in fault.nodes):
        raise NotAFault(f"{fault.verb}: no node in a {len(nodes)}-node cluster matches {','.join(fault.nodes)!r}")


def _random(node: YamlValue, nodes: tuple[str, ...], duration_s: float) -> RandomFaults:
    given = node.fields(*RANDOM_FIELDS, needed=("faults",))
    faults = tuple((each.text(), _fault(each, nodes)) for each in given["faults"].items())
    if not faults:
        raise given["faults"].error("expected at least one fault")
    for_s = _range(given["for"]) if "for" in given else BETWEEN_S_DEFAULT
    if for_s[1] > duration_s:
        raise given.get("for", node).error(
            f"a fault can last up to {for_s[1]:g}s, but the fault phase lasts only {duration_s:g}s; increase `duration`"
        )
    return RandomFaults(
        faults,
        every_s=_range(given["every"]) if "every" in given else BETWEEN_S_DEFAULT,
        for_s=for_s,
        stable_s=given["stable"].read(units.duration_ms) / 1_000 if "stable" in given else STABLE_S_DEFAULT,
        together=given["together"].integer(1, 10) if "together" in given else TOGETHER_DEFAULT,
    )


def _range(node: YamlValue) -> tuple[float, float]:
    """Parses a duration such as "2s" or a range such as "1s..4s"."""
    low, dots, high = node.text().partition("..")
    first = node.read(lambda field, _: units.positive_duration_ms(field, low)) / 1_000
    last = node.read(lambda field, _: units.positive_duration_ms(field, high)) / 1_000 if dots else first
    if last < first:
        raise node.error(f"a range must start with the shorter duration, got {node.text()!r}")
    return first, last


def _expectations(node: YamlValue) -> Expectations:
    given = node.fields(*EXPECT_FIELDS)
    default = Expectations()
    return Expectations(
        recover_within=given["recover_within"].number(1, 1_000) if "recover_within" in given else default.recover_within,
        converge_within_s=_seconds(given["converge_within"]) if "converge_within" in given else default.converge_within_s,
        snapshots=given["snapshots"].flag() if "snapshots" in given else default.snapshots,
        control=given["control"].flag() if "control" in given else default.control,
        stable_leader=given["stable_leader"].flag() if "stable_leader" in given else default.stable_leader,
        writes_succeed=given["writes_succeed"].flag() if "writes_succeed" in given else default.writes_succeed,
    )
