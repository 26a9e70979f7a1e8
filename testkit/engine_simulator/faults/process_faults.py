"""Process and clock faults: crashes of one or all nodes at any step, repeated crashes, pauses, clock drift and clock jumps."""

from collections.abc import Callable

from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.faults.shapes import isolate
from quorate.testkit.engine_simulator.swarm import drift_ppm
from quorate.testkit.engine_simulator.world.crash_point import STEPS, CrashPoint
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.engine_simulator.world.world import World

# This is about the number of steps that a busy node takes for one batch of inputs. A larger count would usually move the crash to a later
# batch.
CRASH_STEPS_MAX = 24
# A lower limit is enough when only one kind of step is counted. For example, an election involves only a few votes.
SAME_STEP_MAX = 3
CRASHES_IN_A_ROW_MAX = 5
PAUSE_NS_MAX = 1_500 * MILLISECOND


class ProcessFaults:
    def __init__(self, world: World, repairs: Repairs) -> None:
        self._world = world
        self._repairs = repairs
        self.faults: dict[str, Fault] = {
            "kill": self._kill,
            "kill soon": self._kill_soon,
            "kill at step": self._kill_at_step,
            "kill repeatedly": self._kill_repeatedly,
            "kill all": self._kill_all,
            "pause": self._pause,
            "clock drift": self._drift,
            "clock": self._jump,
        }

    def _kill(self, injection: Injection) -> bool:
        node = injection.choose_node()
        if node is None:
            return False
        injection.add_hits(node)
        self._world.crash(node)
        self._repairs.restart_later(injection, node)
        return True

    def _kill_soon(self, injection: Injection) -> bool:
        """Crashes a node after a few more steps, while the node is partway through a batch of effects."""
        node = injection.choose_node()
        if node is None:
            return False
        injection.add_hits(node)
        node.crash_point = CrashPoint(injection.rng.randint(1, CRASH_STEPS_MAX), after=lambda: self._repairs.restart_later(injection, node))
        return True

    def _kill_at_step(self, injection: Injection) -> bool:
        """Crashes one node or all nodes at a randomly chosen kind of step, such as a send or a sync.

        A crashed node usually restarts before its peers notice the crash.
        """
        node = injection.choose_node()
        if node is None:
            return False
        act = injection.rng.choice(STEPS)
        types = injection.rng.getrandbits(32) if act in ("receive", "send") and injection.rng.random() < 0.8 else 0
        victims = self._running() if injection.rng.random() < 0.4 else [node]
        count = injection.rng.randint(1, SAME_STEP_MAX)
        injection.add_hits(*victims)
        injection.detail = f"at {act} {count}"
        for victim in victims:
            victim.crash_point = CrashPoint(count, act, types, self._quick_restart(injection, victim))
        return True

    def _kill_repeatedly(self, injection: Injection) -> bool:
        """Crashes a node several times in a row, each time shortly after it starts."""
        node = injection.choose_node()
        if node is None:
            return False
        injection.add_hits(node)
        left = injection.rng.randint(2, CRASHES_IN_A_ROW_MAX)
        injection.detail = f"{left} times"

        def again() -> None:
            nonlocal left
            left -= 1
            crash_point = CrashPoint(injection.rng.randint(1, CRASH_STEPS_MAX), after=again) if left else None
            self._world.schedule.after(injection.rng.randrange(self._world.settings.tick_ns), self._repairs.restart, node, crash_point)

        self._world.crash(node)
        again()
        return True

    def _kill_all(self, injection: Injection) -> bool:
        """Simulates a power failure of all nodes, or of all nodes except the leader. A leader that is spared is sometimes isolated.

        The nodes then restart either together (immediately or after a delay) or each at a different time.
        """
        leader = self._world.leader()
        spared = leader if leader is not None and injection.rng.random() < 0.4 else None
        running = [node for node in self._running() if node is not spared]
        injection.add_hits(*running)
        if spared is not None and injection.rng.random() < 0.5:
            injection.detail = f"and {spared.name} is cut off"
            self._cut_off(injection, spared)
        settings = self._world.settings
        together = injection.rng.choice((injection.rng.randrange(2 * settings.repair_ns), injection.rng.randrange(settings.tick_ns), None))
        for node in running:
            self._world.crash(node)
            if together is None:
                self._repairs.restart_later(injection, node)
            else:
                self._world.schedule.after(together, self._repairs.restart, node)
        return bool(running)

    def _running(self) -> list[Node]:
        return [node for node in self._world.nodes.values() if node.core is not None]

    def _quick_restart(self, injection: Injection, dead: Node) -> Callable[[], None]:
        """Returns a function that restarts the crashed node immediately, within one tick, or after the usual repair time."""
        tick_ns = self._world.settings.tick_ns
        delay = injection.rng.choice((0, injection.rng.randrange(tick_ns), injection.rng.randrange(tick_ns), None))

        def restart() -> None:
            if delay is None:
                self._repairs.restart_later(injection, dead)
            else:
                self._world.schedule.after(delay, self._repairs.restart, dead)

        return restart

    def _pause(self, injection: Injection) -> bool:
        node = injection.choose_node()
        if node is None or node.paused:
            return False
        injection.add_hits(node)
        node.paused = True
        if injection.rng.random() < 0.6:
            # After a suspended machine resumes, it receives nothing until its links are up again.
            injection.detail = "and cut off"
            self._cut_off(injection, node)
        self._world.schedule.after(injection.rng.randrange(PAUSE_NS_MAX), self._resume, node, node.incarnation)
        return True

    def _cut_off(self, injection: Injection, node: Node) -> None:
        pairs = isolate(list(self._world.nodes), node.name)
        self._world.network.cut(pairs)
        self._repairs.heal_later(injection, pairs)

    def _resume(self, node: Node, incarnation: int) -> None:
        if node.incarnation == incarnation and node.paused:
            node.resume()

    # --- clocks ---

    def _drift(self, injection: Injection) -> bool:
        node = injection.choose_node()
        if node is None:
            return False
        injection.add_hits(node)
        rate = drift_ppm(injection.rng)
        injection.detail = f"{rate:+} ppm"
        node.clock.drift(self._world.schedule.now, rate)
        return True

    def _jump(self, injection: Injection) -> bool:
        """Makes a clock jump, as if an operator had changed the time. Runs with this fault have no lease reads, because clock jumps make
        leases unsafe.
        """
        node = injection.choose_node()
        if node is None:
            return False
        injection.add_hits(node)
        by_ns = injection.rng.choice((-1, 1, 1)) * injection.rng.randrange(injection.rng.choice((100 * MILLISECOND, 5 * SECOND)))
        injection.detail = f"by {by_ns / MILLISECOND:+.0f} ms"
        node.clock.jump(by_ns)
        return True
