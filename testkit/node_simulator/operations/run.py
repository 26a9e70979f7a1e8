"""Generates the sequence of actions of a seed, runs it, and describes a failure. A `Plan` is enough to replay a run."""

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from textwrap import indent
from traceback import format_exc
from typing import Any

from quorate.cluster.config.settings import EngineName, TimingConfig
from quorate.cluster.node.engines import make_core
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.operations.actions import ACTIONS, Operator
from quorate.testkit.node_simulator.operations.checks import check
from quorate.testkit.node_simulator.operations.deployment import NO_ERROR, Deployment, Violation
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings

PROGRAM = "python -m quorate.testkit.node_simulator.operations"
TIMING = TimingConfig(election_timeout_ms=300, heartbeat_ms=100, lease_ms=120)
"""Short timeouts and few heartbeats, because the cost of a run is that of its idle time."""
REQUEST_TIMEOUT_MS = 10_000
"""Long enough for a commit on the slowest disks and links."""
SMALL_WINDOWS: dict[str, dict[str, Any]] = {"multipaxos": {"alpha": 32}, "fastpaxos": {"alpha": 32, "fast_window": 16}}
"""The options of most seeds. Paxos fills its window with no-ops at each membership change, which would be most of a run's cost."""
DEFAULT_WINDOW_INTERVAL = 11
"""Seeds that are multiples of this number keep the default window. It is coprime with the number of engines."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A sequence of actions on a cluster. The seed chooses the targets of the actions and the timing of all events."""

    seed: int
    engine: EngineName
    nodes: int
    actions: tuple[str, ...]

    @property
    def command(self) -> str:
        return f"{PROGRAM} --seed {self.seed} --engine {self.engine} --nodes {self.nodes} --actions {' '.join(self.actions)}"


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a plan."""

    plan: Plan
    violation: str
    """The violation in the form "rule: evidence", or an empty string."""
    story: list[str]
    """What the operator did, followed after a violation by the state of each member."""
    log: list[str]

    @property
    def rule(self) -> str:
        return self.violation.partition(":")[0]

    def __str__(self) -> str:
        verdict = f"violates the rule that {self.violation}" if self.violation else "passes"
        return f"seed {self.plan.seed} {verdict}\n" + indent("\n".join([*self.story, f"Replay: {self.plan.command}"]), "  ")


def generate(seed: int) -> Plan:
    """Returns the plan of a seed. Consecutive seeds take turns over the engines."""
    rng = Random(f"{seed}/plan")
    nodes = rng.choice((1, 2, 3, 3, 3, 3, 4, 5))
    return Plan(seed, CONSENSUS[seed % len(CONSENSUS)], nodes, tuple(rng.choices(list(ACTIONS), k=rng.randint(3, 6))))


def run(plan: Plan, *, trace: bool = False) -> Result:
    """Runs a plan, checking the rules after each action and after a final repair of all faults."""
    joining = plan.actions.count("add") + 2 * plan.actions.count("wipe")
    settings = RunSettings(plan.engine, plan.nodes, joining=joining, timing=TIMING, timer_rests=True, timeout_ms=REQUEST_TIMEOUT_MS)
    options = SMALL_WINDOWS.get(plan.engine, {}) if plan.seed % DEFAULT_WINDOW_INTERVAL else {}
    with SimulatedCluster(plan.seed, settings, core=partial(make_core, **options), trace=trace) as cluster:
        deployment, violation = Deployment(cluster), ""
        try:
            _perform(plan, deployment)
        except Violation as error:
            violation = str(error)
            deployment.story += _describe_members(deployment)
        except Exception:
            violation = f"{NO_ERROR}: {format_exc()}"
        return Result(plan, violation, deployment.story, cluster.trace.lines)


def shrink(result: Result) -> Result:
    """Omits each action without which the same rule is still violated."""
    for index in reversed(range(len(result.plan.actions))):
        fewer = result.plan.actions[:index] + result.plan.actions[index + 1 :]
        if fewer and (smaller := run(replace(result.plan, actions=fewer))).rule == result.rule:
            result = smaller
    return result


def _perform(plan: Plan, deployment: Deployment) -> None:
    deployment.tell(f"start a {plan.nodes}-node cluster with {plan.engine}")
    deployment.heal()
    check(deployment)
    counts = Counter[str]()
    for name in plan.actions:
        # Each action has its own generator, so that omitting one does not change the targets of the others.
        counts[name] += 1
        ACTIONS[name](Operator(deployment, Random(f"{plan.seed}/{name}/{counts[name]}")))
        check(deployment)
    Operator(deployment, Random(plan.seed)).heal()


def _describe_members(deployment: Deployment) -> list[str]:
    lines = []
    for machine, node in zip(deployment.members, deployment.view().nodes, strict=True):
        details = [node.role, f"term {node.group.term}" if node.group else "", node.reported.ready_detail if node.reported else ""]
        details += [detail for _, detail in machine.host.node.alarms] if machine.host.node else [machine.host.failure]
        lines.append(f"{machine.name} ({'intact' if machine.is_intact else 'not intact'}): {'; '.join(filter(None, details))}")
    return lines
