"""What the campaigns of security and of operation share: their faults, how they wait, and how they end."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from inspect import ismodule
from typing import NamedTuple

from pytest import MonkeyPatch, mark, param, raises

from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from quorate.testkit.node_simulator.nemesis import Nemesis
from quorate.testkit.node_simulator.settings import RunSettings
from tests.support.checkout import compiled_paths

FAULTS = {"kill": 4, "kill soon": 1, "kill all": 1, "isolate": 2, "isolate leader": 2, "one-way": 1, "reset": 1, "heal": 2}
WAIT_NS_MAX = 30 * SECOND
"""A hundred election timeouts."""
Campaign = Callable[[int], object]
"""Runs a seed."""


class Violation(AssertionError):
    """A guarantee was violated: "kind: facts"."""


class Ablation(NamedTuple):
    """One rule, removed by replacing `name` in `owners`. The campaign of `seed` then ends with a Violation that matches `caught_by`."""

    safeguard: str
    """The rule, as a sentence."""
    owners: list[object]
    name: str
    replacement: object
    seed: int
    caught_by: str

    @property
    def violation(self) -> str:
        """The kind of violation, without the pattern for its facts."""
        return self.caught_by.partition(":")[0]

    def expect_violation(self, run: Campaign) -> None:
        with MonkeyPatch.context() as patch:
            for owner in self.owners:
                patch.setattr(owner, self.name, self.replacement)
            with raises(Violation, match=f"^{self.caught_by}"):
                run(self.seed)


def case_of(name: str, ablation: Ablation, *, is_campaign_patching: bool = False) -> object:
    """Returns the parameter of an ablation's test, which the compiled build leaves out if it or its campaign patches compiled code."""
    modules = {owner.__name__ if ismodule(owner) else getattr(owner, "__module__", "") for owner in ablation.owners}
    is_patching = is_campaign_patching or modules & compiled_paths().keys()
    return param(name, marks=[mark.interpreted("patches compiled code")] if is_patching else [])


def rows_of(ablations: dict[Campaign, dict[str, Ablation]]) -> dict[str, tuple[Campaign, Ablation]]:
    return {name: (run, ablation) for run, its in ablations.items() for name, ablation in its.items()}


def seeds_of(ablations: dict[Campaign, dict[str, Ablation]]) -> list[tuple[Campaign, int]]:
    return [(run, seed) for run, its in ablations.items() for seed in sorted({ablation.seed for ablation in its.values()})]


def settings(**more: object) -> RunSettings:
    return RunSettings(fault_ns=600 * MILLISECOND, repair_ns=250 * MILLISECOND, weights=FAULTS, **more)


@contextmanager
def faults(cluster: SimulatedCluster) -> Iterator[None]:
    """Crashes and partitions; afterwards all nodes run and reach each other."""
    nemesis = Nemesis(cluster, lambda what, node: None)
    nemesis.start()
    yield
    nemesis.stop()
    cluster.heal()


def wait_until(cluster: SimulatedCluster, what: str, condition: Callable[[], bool]) -> None:
    if not cluster.run_until(condition, WAIT_NS_MAX):
        check_nodes(cluster)
        raise Violation(f"no progress: waited until {what}")


def check_nodes(cluster: SimulatedCluster) -> None:
    for failure in (*cluster.loop.problems, *(host.failure or cluster.failure(host) for host in cluster.hosts.values())):
        if failure:
            raise Violation(f"node failed: {failure}")


def check_agreement(cluster: SimulatedCluster) -> None:
    wait_until(cluster, "all nodes have applied the same", cluster.has_converged)
    check_nodes(cluster)
    if len(set(cluster.states().values())) > 1:
        raise Violation(f"replicas differ: {cluster.states()}")


def durable_files(host: Host) -> dict[str, bytearray]:
    return host.disk._below._files


def stored(host: Host) -> bytes:
    return b"".join(data.rstrip(b"\0") for data in durable_files(host).values())
