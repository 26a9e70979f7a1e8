"""A second cluster on the client's own machine, while the client reaches the real one through a tunnel.

Both clusters come from the same file, so they have the same name. On that machine, every address that the real members advertise leads to
the neighbour.
"""

from contextlib import suppress
from io import BytesIO
from random import Random

from quorate.cluster.backup.restoring import restore
from quorate.cluster.config.settings import Listener, MemberConfig
from quorate.cluster.wire.tcp import Address, split_address
from quorate.errors import QuorateError
from quorate.testkit.node_simulator.host import CLIENT_PORT, PEER_PORT, Host
from quorate.testkit.node_simulator.operations.deployment import SAME_CLUSTER, Deployment, Violation
from quorate.testkit.node_simulator.streams import resolve

NEIGHBOUR_NUMBER = 90
TUNNEL = "tunnel"
CLOSED_PORT = 1
OUTAGE_S = 3
STRAY_KEY = "during the outage"


def start_neighbour(deployment: Deployment, name: str, backup: bytes) -> Host:
    """Starts a cluster with the single node `name`, from the backup unless that is empty."""
    cluster = deployment.cluster
    host = cluster.new_host(cluster.seed + cluster.loop.now_ns, NEIGHBOUR_NUMBER)
    peer, client = (f"{host.name}:{port}" for port in (PEER_PORT, CLIENT_PORT))
    own = {"node": name, "peer": Listener(listen=peer), "client": Listener(listen=client), "join": False}
    host.config = host.config.model_copy(update=own | {"members": {name: MemberConfig(number=1, peer=peer, client=client)}})
    if backup:
        restore(BytesIO(backup).read, "backup", host.config, files=host.disk.durable, rng=host.rng)
    host.start()
    deployment.wait("the neighbour to be ready", lambda: host.node is not None and host.node.is_serving)
    return host


def drop_tunnel(deployment: Deployment, rng: Random) -> None:
    """Interrupts the tunnel, and checks that the client's writes go to the real cluster or nowhere."""
    entry, twin = rng.choice(deployment.members), rng.choice(deployment.members)
    # A restore at a given address is meant to be followed, so only an unrelated neighbour takes over the tunnel's port.
    kind = rng.choice(("an empty cluster", "a restore", "an empty cluster that takes the tunnel's port"))
    deployment.tell(f"reach {entry.name} through a tunnel, beside {kind} at the advertised addresses, and drop the tunnel for a while")
    neighbour = start_neighbour(deployment, twin.name, deployment.backup() if kind == "a restore" else b"")
    nearby, tunnel = split_address(neighbour.address), split_address(entry.host.address)

    async def resolve_here(host: str, port: int) -> list[Address]:
        return await resolve(*(tunnel if host == TUNNEL else nearby))

    async def try_to_write() -> bool:
        for _ in range(OUTAGE_S):  # On another cluster, the first write would only lose the session.
            with suppress(QuorateError):
                await deployment.client.put(STRAY_KEY, "", timeout=1)
                return True
        return False

    deployment.reconnect([f"{TUNNEL}:{CLIENT_PORT}"], resolve_here)
    deployment.write(rule=SAME_CLUSTER)
    real, tunnel = tunnel, nearby if kind.endswith("port") else (neighbour.name, CLOSED_PORT)
    deployment.cluster.streams.reset(f"c{len(deployment.cluster.clients)}", entry.name)
    if deployment.request("a write without the tunnel", try_to_write):
        raise Violation(SAME_CLUSTER, "the neighbour has acknowledged a write")
    tunnel = real
    deployment.write(rule=SAME_CLUSTER)
    neighbour.crash(power_loss=False)
    deployment.reconnect()
