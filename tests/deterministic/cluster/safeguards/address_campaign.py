"""Members of a simulated cluster come back at other addresses, while nodes crash and are cut off."""

from pytest import MonkeyPatch

from quorate.cluster.peers.inbound import PeerInbound
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.disk import SimulatedDisk
from quorate.testkit.node_simulator.host import PEER_PORT, Host
from tests.deterministic.cluster.node.steps import do, listen_at
from tests.deterministic.cluster.safeguards.restore_campaigns import old_cluster
from tests.support.cluster.safeguards.campaign import Violation, check_agreement, faults


def only_members_come_back(seed: int) -> None:
    """A node is moved manually and starts there with an empty disk, then at a further port with its own. Then two exchange their
    machines, and no file says so. A message is delivered only to the node that it is for, and only from the disk that the cluster knows."""
    with old_cluster(seed) as world, MonkeyPatch.context() as patch:
        cluster, receive, wrong = world.cluster, PeerInbound._receive, []
        check_agreement(cluster)
        storages = {host.name: host.node.identity()["storage"] for host in world.hosts}

        def checked(inbound, source, group, message):
            hello, node = inbound.hello, inbound._network.identity.node
            if hello.destination != node:
                wrong.append(f"other node reached: {node} in the place of {hello.destination}")
            if hello.storage != storages[source] and group not in inbound.unrecognized_in:
                wrong.append(f"wrong disk accepted: {source} by {node}")
            receive(inbound, source, group, message)

        def run_with_faults():
            with faults(cluster):
                cluster.run_for(SECOND)
            cluster.run_until(lambda: wrong, SECOND)
            if wrong:
                raise Violation(wrong[0])

        patch.setattr(PeerInbound, "_receive", checked)
        moving = world.rng.choice(world.hosts)
        moving.crash(power_loss=False)
        do(cluster, world.client.put("key", ""))  # finds the leader: a membership change is not retried
        do(cluster, world.client.move_member(moving.name, peer_address=f"{moving.name}:8000"))
        for disk, port in ((SimulatedDisk(moving.rng, moving.disk._on_crash), 8000), (moving.disk, 9000)):
            moving.crash(power_loss=False)
            moving.disk = disk
            listen_at(moving, port)
            moving.start()
            run_with_faults()
        check_agreement(cluster)

        _swap(*world.rng.sample(world.hosts, 2))
        run_with_faults()
        check_agreement(cluster)


def _swap(one: Host, other: Host) -> None:
    """Each node starts on the other's machine, with its own disk."""
    for host in (one, other):
        host.crash(power_loss=False)
    one.config, other.config = other.config, one.config
    one.disk, other.disk = other.disk, one.disk
    one.disk._on_crash, other.disk._on_crash = other.disk._on_crash, one.disk._on_crash
    for host in (one, other):
        listen_at(host, PEER_PORT)
        host.start()
