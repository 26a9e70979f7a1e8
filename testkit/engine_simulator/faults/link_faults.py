"""Network faults: partitions of various shapes, and slow or lossy links."""

from dataclasses import replace

from quorate.testkit.engine_simulator.faults import shapes
from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.faults.shapes import Pair, Step
from quorate.testkit.engine_simulator.world.policy import PPM, Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.engine_simulator.world.world import World

FLAP_NS_MAX = 200 * MILLISECOND
SWIZZLE_NS_MAX = 100 * MILLISECOND


class LinkFaults:
    def __init__(self, world: World, repairs: Repairs) -> None:
        self._world = world
        self._repairs = repairs
        self.faults: dict[str, Fault] = {
            "isolate": self._isolate,
            "isolate leader": self._isolate_leader,
            "partition": self._partition,
            "one-way": self._one_way,
            "bridge": self._bridge,
            "ring": self._ring,
            "minority": self._minority,
            "flapping": self._flapping,
            "swizzle": self._swizzle,
            "mix": self._mix,
            "delay": self._delay,
            "bandwidth": self._bandwidth,
            "corrupt": self._corrupt,
            "drop first": self._drop_first,
            "reset": self._reset,
            "heal": self._heal,
        }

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

    def _isolate(self, injection: Injection) -> bool:
        names = injection.shuffled()
        injection.add_hits_by_name(names[:1])
        return self._cut(injection, shapes.isolate(names, names[0]))

    def _isolate_leader(self, injection: Injection) -> bool:
        leader = self._world.leader()
        if leader is None:
            return False
        injection.add_hits(leader)
        return self._cut(injection, shapes.isolate(list(self._world.nodes), leader.name))

    def _partition(self, injection: Injection) -> bool:
        names = injection.shuffled()
        injection.add_hits_by_name(names)
        at = injection.rng.randint(1, len(names))
        return self._cut(injection, shapes.halves(names[:at], names[at:]))

    def _one_way(self, injection: Injection) -> bool:
        names = injection.shuffled()
        at = injection.rng.randint(1, len(names))
        injection.add_hits_by_name(names[:at])
        if injection.rng.random() < 0.5:
            return self._cut(injection, shapes.one_way(names[:1], names[1:at]))
        return self._cut(injection, shapes.one_way(names[1:at], names[:1]))

    def _bridge(self, injection: Injection) -> bool:
        names = injection.shuffled()
        injection.add_hits_by_name(names)
        return self._cut(injection, shapes.bridge(names))

    def _ring(self, injection: Injection) -> bool:
        names = injection.shuffled()
        injection.add_hits_by_name(names)
        return self._cut(injection, shapes.ring(names))

    def _minority(self, injection: Injection) -> bool:
        names = injection.shuffled()
        injection.add_hits_by_name(names)
        return self._cut(injection, shapes.minority(names))

    def _flapping(self, injection: Injection) -> bool:
        names = injection.shuffled()
        if len(names) < 2:
            return False
        injection.add_hits_by_name(names[:2])
        pairs = injection.rng.choice((shapes.isolate(names, names[0]), [(names[0], names[1])]))
        return self._schedule_steps(
            injection, shapes.flapping(pairs, injection.rng.randrange(FLAP_NS_MAX) + 1, injection.rng.randint(2, 8))
        )

    def _swizzle(self, injection: Injection) -> bool:
        names = injection.shuffled()
        victims = names[: injection.rng.randint(1, len(names))]
        injection.add_hits_by_name(victims)
        pairs = [pair for victim in victims for pair in shapes.isolate(names, victim)]
        return self._schedule_steps(
            injection, shapes.swizzle(list(dict.fromkeys(pairs)), injection.rng.randrange(SWIZZLE_NS_MAX) + 1, injection.rng)
        )

    def _schedule_steps(self, injection: Injection, steps: list[Step]) -> bool:
        """Schedules a sequence of steps, each of which cuts or heals links."""
        injection.detail = f"{len(steps)} steps"
        for step in steps:
            self._world.schedule.after(step.after_ns, self._repairs.cut if step.cut else self._repairs.heal, list(step.pairs))
        return bool(steps)

    def _change(self, injection: Injection, rule: Rule) -> bool:
        """Applies the delay and loss settings in `rule` to one randomly chosen link."""
        names = injection.shuffled()[:2]
        if len(names) < 2:
            return False
        injection.add_hits_by_name(names)
        injection.detail = f"{names[0]}>{names[1]}" + (f" {' '.join(sorted(rule.only))}" if rule.only else "")
        self._world.network.set([(names[0], names[1])], rule)
        return True

    def _mix(self, injection: Injection) -> bool:
        return self._change(injection, Rule(MILLISECOND, 20 * MILLISECOND, 300_000, 200_000, 300_000, 50 * MILLISECOND))

    def _delay(self, injection: Injection) -> bool:
        return self._change(injection, Rule(injection.rng.choice((100, 1_000)) * MILLISECOND, 300 * MILLISECOND))

    def _bandwidth(self, injection: Injection) -> bool:
        """Limits the bandwidth of a link so severely that a backlog builds up under load."""
        return self._change(injection, replace(self._world.settings.rule, bytes_per_s=injection.rng.choice((5_000, 50_000))))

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
