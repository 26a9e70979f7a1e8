"""What an operator does to a cluster, wisely or not.

The actions stay within the fault model of docs/start/guarantees.md: an older copy is started only where it cannot form a majority with
nodes that know no better.
"""

from collections.abc import Callable
from random import Random

from quorate.cluster.config.settings import Listener
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import ChangeRefused
from quorate.testkit.engine_simulator.swarm import SLOWNESSES, Slowness
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.lost_writes import clone
from quorate.testkit.node_simulator.operations import checks, neighbour
from quorate.testkit.node_simulator.operations.deployment import MARKS_SAVED_NS, Copy, Deployment, Machine, names
from quorate.testkit.node_simulator.operations.files import DATA, LOG, disk_with, value_of

NODES_MAX = 5
SLOWNESS_WEIGHTS = [1 / slowness.limit_timeouts for slowness in SLOWNESSES]
"""The slowest clusters are the rarest, because they take the longest to simulate."""
ONE_SLOW_DISK = Slowness(disks=4)
BULK_VALUE = bytes(300_000)
BULK_COUNT_MAX = 40
"""The number of large writes after which a copy no longer waits for the nodes to free log files."""


class Operator:
    """Performs actions on a deployment. An action does nothing if the cluster is too small or too large for it."""

    def __init__(self, deployment: Deployment, rng: Random) -> None:
        self._deployment = deployment
        self._cluster = deployment.cluster
        self._members = deployment.members
        self._tell = deployment.tell
        self._rng = rng

    def _some(self) -> list[Machine]:
        """Chooses one member, all members, or any number in between."""
        count = len(self._members)
        return self._rng.sample(self._members, self._rng.choice((1, 1, self._rng.randint(1, count), count)))

    def _write_everywhere(self) -> int:
        write = self._deployment.write()
        self._deployment.await_members(self._members)
        return write

    def _old_copy(self, machine: Machine) -> Copy:
        """Returns one of the machine's copies, once all members have evidence that it is old."""
        if not machine.copies:
            self._tell(f"take a snapshot of the volume of {machine.name}")
            machine.copies.append(machine.copy())
        self._write_everywhere()
        self._cluster.run_for(MARKS_SAVED_NS)
        return self._rng.choice(machine.copies)

    def _spoil(self, copies: dict[Machine, Copy]) -> None:
        """Gives stopped machines disks that lack writes. The nodes are not to blame for what this destroys."""
        for machine, copy in copies.items():
            machine.install(copy)
            machine.is_intact = False
        self._deployment.acknowledged &= checks.stored_writes(self._deployment)

    def _start_with_one_more_down(self, machines: list[Machine]) -> None:
        """Starts the machines, sometimes after another one has failed, so that there may be no leader to rebuild them."""
        others = [machine for machine in self._members if machine not in machines]
        if others and self._rng.random() < 0.4:
            other = self._rng.choice(others)
            self._tell(f"kill {other.name}")
            other.host.crash(power_loss=False)
        self._tell(f"start {names(machines)}")
        for machine in machines:
            machine.start()

    # Processes, links and disks

    def stop(self) -> None:
        machines, how = self._some(), self._rng.choice(("stop", "kill", "power off"))
        self._tell(f"{how} {names(machines)}")
        if how == "stop":
            self._deployment.stop(machines)
        for machine in machines:
            machine.host.crash(power_loss=how == "power off")

    def start(self) -> None:
        if stopped := [machine for machine in self._members if not machine.host.is_up]:
            machine = self._rng.choice(stopped)
            self._tell(f"start {machine.name}")
            machine.start()

    def cut(self) -> None:
        if len(self._members) > 1:
            self._cluster.run_for(SECOND)  # In a busy cluster, lag would reveal the cut.
            # A link between followers is favoured, because nothing needs it until the leader fails.
            followers = [machine for machine in self._members if machine.name != self._cluster.leader()]
            one, other = self._rng.sample(followers if len(followers) > 1 and self._rng.random() < 0.5 else self._members, 2)
            self._tell(f"cut the link between {one.name} and {other.name}")
            self._cluster.cut([(one.name, other.name), (other.name, one.name)])
            self.trust_status()

    def stall(self) -> None:
        machine = self._rng.choice(self._members)
        if len(self._members) > 1 and machine.is_usable:  # An idle single node does not probe its disk.
            self._tell(f"stall the disk of {machine.name}")
            machine.host.disk.is_stalled = True
            self.trust_status()

    def trust_status(self) -> None:
        checks.check_tolerance(self._deployment, self._rng)

    def heal(self) -> None:
        if not self._deployment.is_healthy:
            self._tell("repair all links, end all stalls, and start all nodes")
            self._deployment.heal()
            checks.check(self._deployment)

    def slow(self) -> None:
        self.heal()
        slowness, leader = (
            self._rng.choices(SLOWNESSES, SLOWNESS_WEIGHTS)[0],
            self._cluster.hosts[self._cluster.leader() or self._members[0].name],
        )
        self._tell(f"pause {leader.name} until it has lost the leadership, while {slowness}")
        timeout_s = self._cluster.settings.timing.election_timeout_ms / 1000
        self._cluster.slow_down(slowness)
        leader.pause()
        self._cluster.run_for(round((3 + 2 * slowness.links) * timeout_s * SECOND))
        leader.resume()
        self._deployment.write(limit_s=slowness.limit_timeouts * timeout_s)
        if not slowness.links:  # A transfer allows for slow disks only.
            self.transfer()
        self._tell("restore the speed of all disks and links")
        self._cluster.slow_down(Slowness())

    def slow_one(self) -> None:
        """Makes the cluster depend on a node that has withdrawn because of its slow disk."""
        self.heal()
        if len(self._members) < 3:
            return
        slow, *others = self._rng.sample(self._members, len(self._members))
        timeout_s = self._cluster.settings.timing.election_timeout_ms / 1000
        self._tell(f"slow down the disk of {slow.name}")
        slow.host.sync_delay_ns = round(ONE_SLOW_DISK.disks * timeout_s * SECOND)
        self._cluster.run_for(2 * slow.host.sync_delay_ns)
        lost, is_paused = others[self._deployment.majority_count - 1 :], self._rng.random() < 0.5
        self._tell(f"pause {names(lost)}" if is_paused else f"cut all links of {names(lost)}, except those to {slow.name}")
        for machine in lost:
            if is_paused:
                machine.host.pause()
            else:
                self._cluster.cut([link for link in self._cluster.links() if machine.name in link and slow.name not in link])
        self._deployment.write(limit_s=ONE_SLOW_DISK.limit_timeouts * timeout_s)
        self._tell("repair the disk and the links, and resume all nodes")
        self._cluster.slow_down(Slowness())
        for machine in lost:
            machine.host.resume()
        self._deployment.heal()

    # Data directories

    def copy(self) -> None:
        machines = self._some()
        self._tell(f"stop {names(machines)}, copy each directory to a new disk, keep the old disk, and start again")
        self._deployment.stop(machines)
        for machine in machines:
            copy = machine.copy()
            if machine.is_intact:
                machine.copies.append(copy)
            machine.install(copy)
            machine.start()

    def copy_twice(self) -> None:
        """Copies as `rsync` without `--delete` does, which leaves the files that the nodes have freed between the passes."""
        self.heal()
        deployment, machines = self._deployment, self._some()
        self._tell(f"copy the directories of the running nodes {names(machines)}, and write until they have freed log files")
        first = {machine: machine.copy().files for machine in machines}
        disk, seen = machines[0].host.disk.durable, set[str]()
        copied = set(disk.list(LOG))
        for _ in range(BULK_COUNT_MAX):
            deployment.request("a large write", lambda: deployment.client.put("bulk", BULK_VALUE))
            self._cluster.run_for(SECOND // 20)
            present = {name for name in disk.list(LOG) if name.startswith("segment-")}
            if seen - present - copied:
                break
            seen |= present
        self._tell(f"stop {names(machines)}, copy each directory over its first copy, and start from the result")
        deployment.stop(machines)
        for machine in machines:
            machine.install(Copy(first[machine] | machine.copy().files, machine.held))
            machine.start()

    def revert(self) -> None:
        """Reverts one node to an old copy, sometimes twice to the same one."""
        self.heal()
        if len(self._members) == 1:
            self.revert_all()
            return
        machine = self._rng.choice(self._members)
        for _ in range(self._rng.randint(1, 2)):
            self.heal()
            copy = self._old_copy(machine)
            self._tell(f"kill {machine.name}, and revert it to its copy number {machine.copies.index(copy) + 1}")
            machine.host.crash(power_loss=False)
            self._spoil({machine: copy})
            self._start_with_one_more_down([machine])

    def revert_all(self) -> None:
        self.heal()
        self._tell("take a snapshot of each volume at a different moment, lose all machines, and bring back the snapshots")
        copies = {}
        for machine in self._rng.sample(self._members, len(self._members)):
            copies[machine] = machine.copy()
            self._write_everywhere()
        for machine in self._members:
            machine.host.crash(power_loss=True)
        self._spoil(copies)

    def damage(self) -> None:
        """Flips a bit in a recent write, or cuts the log off there. Each machine is damaged at a write of its own choice."""
        self.heal()
        machines, writes = self._some(), [self._write_everywhere() for _ in range(3)]
        self._cluster.run_for(MARKS_SAVED_NS)
        self._tell(f"stop {names(machines)}")
        self._deployment.stop(machines)
        copies = {}
        for machine in machines:
            files, write, shortens = machine.copy().files, self._rng.choice(writes), self._rng.random() < 0.5
            for path in [path for path in files if path.startswith(LOG) and value_of(write) in files[path]][:1]:
                data, offset = files[path], files[path].index(value_of(write))
                self._tell(
                    f"{'cut off' if shortens else 'flip a bit in'} {path.removeprefix(DATA + '/')} of {machine.name} at write {write}"
                )
                files[path] = data[:offset] + (b"" if shortens else bytes([data[offset] ^ 1]) + data[offset + 1 :])
                machine.damaged = frozenset(each for each in machine.held if each >= write)
                copies[machine] = Copy(files, machine.held - machine.damaged)
        self._spoil(copies)
        self._start_with_one_more_down(machines)

    def start_old_copy(self) -> None:
        self.heal()
        if len(self._members) == 1:
            return
        machine = self._rng.choice(self._members)
        twin = clone(self._cluster, machine.host, disk_with(self._old_copy(machine).files))
        if self._rng.random() < 0.5:
            self._tell(f"stop {machine.name}")
            self._deployment.stop([machine])
        self._tell(f"run an old copy of {machine.name} at another address for a while")
        twin.start()
        self._cluster.run_for(checks.UNATTENDED_NS)
        twin.crash(power_loss=False)

    def wipe(self) -> None:
        """Grows the cluster to three nodes, and then starts its oldest member with an empty disk long before the others."""
        self.heal()
        deployment = self._deployment
        for _ in range(3 - len(self._members)):
            self.add()
        self._write_everywhere()
        first, *others = self._members
        self._tell(f"power off all nodes, start {first.name} with an empty disk, and the others later")
        for machine in self._members:
            machine.host.crash(power_loss=True)
        first.install(Copy({}, frozenset()))
        first.copies.clear()
        first.start()
        self._cluster.run_for(checks.LISTEN_NS + checks.UNATTENDED_NS)
        checks.check_no_cluster(first)
        for machine in others:
            machine.start()
        self._tell(f"replace {first.name}")
        deployment.write()

        async def replace() -> None:
            client, peer_address = deployment.client, first.host.config.peer.listen
            if any(each.name == first.name and each.peer_address != peer_address for each in await client.members()):
                await client.move_member(first.name, peer_address=peer_address, client_address=first.host.address)
            await client.replace_member(first.name)

        deployment.request(f"replacing {first.name}", replace)

    def drop_tunnel(self) -> None:
        self.heal()
        neighbour.drop_tunnel(self._deployment, self._rng)

    def restore(self) -> None:
        self.heal()
        deployment = self._deployment
        self._tell("take a backup, write, stop all nodes, and restore the backup")
        backup, writes = deployment.backup(), set(deployment.acknowledged)
        deployment.write()
        deployment.stop(self._members)
        checks.check_restore(deployment, backup, writes)

    # Members

    def move(self) -> None:
        self.heal()
        machine, port = self._rng.choice(self._members), self._rng.randrange(8_000, 30_000)
        self._deployment.wait("the record of an earlier move", lambda: self._knows_a_peer(machine))
        self._tell(f"restart {machine.name} on ports {port} and {port + 1}")
        self._deployment.stop([machine])
        peer, client = (Listener(listen=f"{machine.name}:{each}") for each in (port, port + 1))
        machine.host.config = machine.host.config.model_copy(update={"peer": peer, "client": client})
        machine.start()
        self._deployment.reconnect()

    def _knows_a_peer(self, machine: Machine) -> bool:
        """Returns False while a node could find no other member after a move, because all of them have just moved themselves."""
        addresses = {each.host.config.peer.listen for each in self._members if each is not machine}
        node = machine.host.node
        recorded = node.groups[DEFAULT_GROUP].applier.configuration.members if node and DEFAULT_GROUP in node.groups else ()
        return not addresses or any(member.peer_address in addresses for member in recorded)

    def add(self) -> None:
        self.heal()
        deployment = self._deployment
        if len(self._members) == NODES_MAX or not deployment.unused:
            return
        machine = deployment.unused.pop(0)
        self._tell(f"add {machine.name}")
        host = machine.host
        host.config = host.config.model_copy(update={"members": {}})
        machine.start()

        async def add() -> bool:
            """Returns False if the refusal asks for `join = true`."""
            try:
                if all(member.name != host.name for member in await deployment.client.members()):
                    await deployment.client.add_member(host.name, peer_address=host.config.peer.listen, client_address=host.address)
            except ChangeRefused as refusal:
                if "join = true" not in refusal.message:
                    raise
                return False
            return True

        if not deployment.request(f"adding {machine.name}", add):
            self._set_join()
            assert deployment.request(f"adding {machine.name}", add), "the advice has not helped"
        self._members.append(machine)

    def _set_join(self) -> None:
        for machine in [machine for machine in self._members if not machine.host.config.join]:
            self._tell(f"restart {machine.name} with join = true, as advised")
            self._deployment.stop([machine])
            machine.host.config = machine.host.config.model_copy(update={"join": True})
            machine.start()
            self._deployment.await_members([machine])

    def remove(self) -> None:
        self.heal()
        deployment, machine = self._deployment, self._rng.choice(self._members)
        if len(self._members) == 1:
            return
        if deployment.has_quorum(without=[machine]) and self._rng.random() < 0.5:
            self._tell(f"power off {machine.name}")
            machine.host.crash(power_loss=True)
        self._tell(f"remove {machine.name}")

        async def remove() -> None:
            if any(member.name == machine.name for member in await deployment.client.members()):
                await deployment.client.remove_member(machine.name)

        deployment.request(f"removing {machine.name}", remove)
        self._members.remove(machine)
        deployment.stop([machine])

    def transfer(self) -> None:
        deployment, machine = self._deployment, self._rng.choice(self._members)
        if deployment.has_quorum() and machine.is_usable and deployment.are_connected(self._members):
            self._tell(f"transfer the leadership to {machine.name}")
            deployment.request("the transfer", lambda: deployment.client.transfer_leadership(to=machine.name))


ACTIONS: dict[str, Callable[[Operator], None]] = {
    action.__name__.replace("_", "-"): action
    for action in (
        *(Operator.stop, Operator.start, Operator.cut, Operator.stall, Operator.trust_status, Operator.slow, Operator.slow_one),
        *(Operator.copy, Operator.copy_twice, Operator.revert, Operator.revert_all, Operator.damage, Operator.start_old_copy),
        *(Operator.restore, Operator.move, Operator.add, Operator.remove, Operator.transfer, Operator.wipe, Operator.drop_tunnel),
    )
}
"""The actions by name."""
