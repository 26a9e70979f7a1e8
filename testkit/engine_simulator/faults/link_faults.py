"""Network faults: partitions of various shapes, and slow or lossy links."""

from dataclasses import replace
from functools import partial

from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.link_choices import LINK_FAULTS, Severity, choose
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.faults.shapes import Pair
from quorate.testkit.engine_simulator.world.policy import PPM, Rule
from quorate.testkit.engine_simulator.world.world import World

SEVERITY = Severity(
    mix_ppm=(300_000, 200_000, 300_000), delays_ms=(100, 1_000), jitter_ms=300, bytes_per_s=(5_000, 50_000), flaps_whole_nodes=True
)


class LinkFaults:
    def __init__(self, world: World, repairs: Repairs) -> None:
        self._world = world
        self._repairs = repairs
        self.faults: dict[str, Fault] = {
            **{name: partial(self._inject, name) for name in LINK_FAULTS},
            "isolate leader": self._isolate_leader,
            "corrupt": self._corrupt,
            "drop first": self._drop_first,
            "reset": self._reset,
            "heal": self._heal,
        }

    def _inject(self, fault: str, injection: Injection) -> bool:
        choice = choose(fault, injection.shuffled(), injection.rng, SEVERITY, self._world.settings.rule)
        if not choice.pairs:
            return False
        if choice.rule is not None:
            return self._change(injection, choice.rule)
        injection.add_hits_by_name(choice.nodes)
        if not choice.steps:
            return self._cut(injection, choice.pairs)
        injection.detail = f"{len(choice.steps)} steps"
        for step in choice.steps:
            self._world.schedule.after(step.after_ns, self._repairs.cut if step.cut else self._repairs.heal, list(step.pairs))
        return True

    def _cut(self, injection: Injection, pairs: list[Pair]) -> bool:
        """Cuts the links, either silently or with a connection error such as a router would report."""
        if not pairs:
            return False
        injection.detail = " ".join(f"{source}>{destination}" for source, destination in pairs)
        if injection.rng.random() < 0.5:
            for source, destination in pairs:
                self._world.hint(destination, source)
        self._world.network.cut(pairs)
        if injection.rng.random() < 0.9:
            self._repairs.heal_later(injection, pairs)
        return True

    def _isolate_leader(self, injection: Injection) -> bool:
        leader = self._world.leader()
        if leader is None:
            return False
        injection.add_hits(leader)
        return self._cut(injection, shapes.isolate(list(self._world.nodes), leader.name))

    def _change(self, injection: Injection, rule: Rule) -> bool:
        """Applies the delay and loss settings in `rule` to one randomly chosen link."""
        names = injection.shuffled()[:2]
        if len(names) < 2:
            return False
        injection.add_hits_by_name(names)
        injection.detail = f"{names[0]}>{names[1]}" + (f" {' '.join(sorted(rule.only))}" if rule.only else "")
        self._world.network.set([(names[0], names[1])], rule)
        return True

    def _corrupt(self, injection: Injection) -> bool:
        rule = replace(
            self._world.settings.rule, corrupt_ppm=injection.rng.choice((10_000, 200_000)), corrupt_header=injection.rng.random() < 0.5
        )
        return self._change(injection, rule)

    def _drop_first(self, injection: Injection) -> bool:
        """Drops the first few frames of selected message types in each term, to test that lost messages are retransmitted."""
        types = [name for name in self._world.engine.messages if injection.rng.random() < 0.4]
        ordinary = self._world.settings.rule
        return self._change(injection, Rule(drop_ppm=PPM, only=frozenset(types), first=injection.rng.randint(1, 3), other=ordinary))

    def _reset(self, injection: Injection) -> bool:
        """Resets a connection. Both nodes are notified and keep running."""
        names = injection.shuffled()[:2]
        if len(names) < 2:
            return False
        injection.add_hits_by_name(names)
        self._world.hint(names[0], names[1])
        self._world.hint(names[1], names[0])
        return True

    def _heal(self, injection: Injection) -> bool:
        injection.add_hits(*self._world.nodes.values())
        self._world.network.heal()
        self._world.slow_disks.clear()
        return True
