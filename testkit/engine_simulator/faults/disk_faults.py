"""Faults of disks: slow, stalled, failing, full, damaged, gone; and what the operator does about each.

A disk is lost for good only while the other nodes still form a quorum, because what a majority lost cannot be recovered."""

from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.membership_faults import MembershipFaults
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.engine_simulator.world.world import World

# How long it takes until the operator attends to a node whose disk failed.
NOTICED_NS_MAX = 1_500 * MILLISECOND


class DiskFaults:
    def __init__(self, world: World, repairs: Repairs, membership: MembershipFaults) -> None:
        self._world = world
        self._repairs = repairs
        self._membership = membership
        self.faults: dict[str, Fault] = {
            "slow-disk": self._slow,
            "stall-disk": self._stall,
            "fail-disk": self._fail,
            "full-disk": self._full,
            "flip-bit": self._flip_bit,
            "wipe-disk": self._wipe,
        }

    def _slow(self, injection: Injection) -> bool:
        """Some disks are slow from now on, or as fast as before."""
        names = injection.shuffled()
        names = names[: injection.rng.randint(1, len(names))]
        injection.add_hits_by_name(names)
        slow = self._world.slow_disks
        injection.detail = "fast again" if slow else "slow"
        if slow:
            slow.clear()
        else:
            slow.update(names)
        return True

    def _stall(self, injection: Injection) -> bool:
        """An fsync that never ends; the operator kills the node some time later."""
        node = self._hit(injection)
        if node is not None:
            node.disk.stall()
            self._attend(injection, node)
        return node is not None

    def _fail(self, injection: Injection) -> bool:
        """An fsync fails (EIO): the replica stops, and is restarted some time later."""
        node = self._hit(injection)
        if node is not None:
            node.disk.fail()
            self._attend(injection, node)
        return node is not None

    def _full(self, injection: Injection) -> bool:
        """Nothing can be written (ENOSPC): the replica stops at its next batch, and starts again once there is room."""
        node = self._hit(injection)
        if node is not None:
            node.disk.full = True
            self._world.schedule.after(injection.rng.randrange(NOTICED_NS_MAX), self._make_room, injection, node)
        return node is not None

    def _make_room(self, injection: Injection, node: Node) -> None:
        if self._repairs.on:
            node.disk.full = False
            if node.core is None:
                self._repairs.restart_later(injection, node)

    def _flip_bit(self, injection: Injection) -> bool:
        """A bit of a batch at rest: it is noticed at the next start, which is refused until the member is replaced."""
        node = self._spare(injection)
        if node is None or not node.disk.flip_bit():
            return False
        injection.add_hits(node)
        self._world.schedule.after(injection.rng.randrange(NOTICED_NS_MAX), self._lose, injection, node)
        return True

    def _wipe(self, injection: Injection) -> bool:
        """The node comes back under its name with an empty disk, before it is replaced."""
        node = self._spare(injection)
        if node is None:
            return False
        injection.add_hits(node)
        self._lose(injection, node)
        return True

    def _lose(self, injection: Injection, node: Node) -> None:
        """The process is gone and another disk is in the machine; the operator replaces the member some time later."""
        if not self._repairs.on:
            return
        if node.core is not None:
            self._world.crash(node)
            if node.disk.damaged:
                self._world.start(node)  # the trace then says why it cannot start
        self._world.wipe(node)
        self._repairs.restart_later(injection, node)
        self._membership.replace_later(injection, node)

    def _hit(self, injection: Injection) -> Node | None:
        node = injection.choose_node()
        if node is not None:
            injection.add_hits(node)
        return node

    def _spare(self, injection: Injection) -> Node | None:
        """A member whose disk may be lost: the others still form a quorum."""
        node = injection.choose_node()
        world = self._world
        if node is None or world.checker.committed_log.configuration.get(node.name) is None:
            return None
        others = [name for name in world.nodes if name != node.name]
        return node if world.is_quorum(others) else None

    def _attend(self, injection: Injection, node: Node) -> None:
        self._world.schedule.after(
            injection.rng.randrange(NOTICED_NS_MAX), self._repairs.replace_process, injection, node, node.incarnation
        )
