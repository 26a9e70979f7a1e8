"""Disk faults (slow, stalled, failing, full, corrupted and wiped disks) and the simulated operator's response to each fault.

A disk is permanently lost only if the other nodes still form a quorum, because data that a majority has lost cannot be recovered.
"""

from quorate.testkit.engine_simulator.faults.injection import Fault, Injection
from quorate.testkit.engine_simulator.faults.membership_faults import MembershipFaults
from quorate.testkit.engine_simulator.faults.repairs import Repairs
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.engine_simulator.world.world import World

# The maximum time before the operator responds to a failed disk.
OPERATOR_DELAY_NS_MAX = 1_500 * MILLISECOND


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
        """Slows down some disks, or restores normal speed if any are already slow."""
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
        """Makes an fsync hang forever. The simulated operator kills the node later."""
        node = self._choose_target(injection)
        if node is not None:
            node.disk.stall()
            self._schedule_replacement(injection, node)
        return node is not None

    def _fail(self, injection: Injection) -> bool:
        """Makes an fsync fail with EIO. The replica stops and is restarted later."""
        node = self._choose_target(injection)
        if node is not None:
            node.disk.fail()
            self._schedule_replacement(injection, node)
        return node is not None

    def _full(self, injection: Injection) -> bool:
        """Makes writes fail with ENOSPC. The replica stops at its next batch and restarts once space is available."""
        node = self._choose_target(injection)
        if node is not None:
            node.disk.full = True
            self._world.schedule.after(injection.rng.randrange(OPERATOR_DELAY_NS_MAX), self._free_space, injection, node)
        return node is not None

    def _free_space(self, injection: Injection, node: Node) -> None:
        if self._repairs.on:
            node.disk.full = False
            if node.core is None:
                self._repairs.restart_later(injection, node)

    def _flip_bit(self, injection: Injection) -> bool:
        """Flips a bit in a stored batch. The node detects the corruption at startup and refuses to start until the member is replaced."""
        node = self._choose_expendable(injection)
        if node is None or not node.disk.flip_bit():
            return False
        injection.add_hits(node)
        self._world.schedule.after(injection.rng.randrange(OPERATOR_DELAY_NS_MAX), self._lose_disk, injection, node)
        return True

    def _wipe(self, injection: Injection) -> bool:
        """Wipes a disk. The node restarts under its old name with an empty disk, and is replaced later."""
        node = self._choose_expendable(injection)
        if node is None:
            return False
        injection.add_hits(node)
        self._lose_disk(injection, node)
        return True

    def _lose_disk(self, injection: Injection, node: Node) -> None:
        """Kills the node and gives it a new, empty disk. The simulated operator replaces the member later."""
        if not self._repairs.on:
            return
        if node.core is not None:
            self._world.crash(node)
            if node.disk.damaged:
                self._world.start(node)  # so that the trace shows why the node cannot start
        self._world.wipe(node)
        self._repairs.restart_later(injection, node)
        self._membership.replace_later(injection, node)

    def _choose_target(self, injection: Injection) -> Node | None:
        node = injection.choose_node()
        if node is not None:
            injection.add_hits(node)
        return node

    def _choose_expendable(self, injection: Injection) -> Node | None:
        """Chooses a random node that can safely lose its disk.

        Returns None if the chosen node is not a member, or if the other nodes would not form a quorum without it.
        """
        node = injection.choose_node()
        world = self._world
        if node is None or world.checker.committed_log.configuration.get(node.name) is None:
            return None
        others = [name for name in world.nodes if name != node.name]
        return node if world.is_quorum(others) else None

    def _schedule_replacement(self, injection: Injection, node: Node) -> None:
        self._world.schedule.after(
            injection.rng.randrange(OPERATOR_DELAY_NS_MAX), self._repairs.replace_process, injection, node, node.incarnation
        )
