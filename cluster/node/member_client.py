"""The client through which a node passes calls from its etcd and HTTP ports to the other members.

It reaches each member through a tunnel to the peer port (peers/peers.py), so the nodes need no access to each other's client ports.
"""

from quorate.cluster.client.client import Client
from quorate.cluster.client.network import Endpoint
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.tcp import split_address
from quorate.errors import Unavailable


class MemberClient(Client):
    """A client whose endpoints are the members that the node knows. It identifies them by name, because client addresses can be equal."""

    def __init__(self, node: HostingNode, group: str, timeout_s: float, *, exactly_once: bool = True) -> None:
        self._replicas = node.replica(DEFAULT_GROUP), node.replica(group)
        if not (addresses := self._addresses()):
            raise Unavailable(f"{node.name} does not know the members of the cluster yet")
        super().__init__(
            addresses.values(), group=group, timeout=timeout_s, credentials=node.credentials, only_given=True, exactly_once=exactly_once
        )
        self._network.tunnel_to = node.peers.tunnel_to
        self._shared.relays.is_enabled = False
        self._follow_members()
        for replica in self._replicas:
            replica.on_configuration.append(self._follow_members)

    def _addresses(self) -> dict[str, str]:
        members = (member for replica in self._replicas for member in replica.core.configuration.members)
        return {each.name: each.client_address or each.peer_address for each in members}

    def _follow_members(self) -> None:
        former, self._network.endpoints = {each.name: each for each in self._network.endpoints}, []
        for name, address in self._addresses().items():
            endpoint = former.pop(name, None) or Endpoint("", 0, given=True, name=name)
            endpoint.host, endpoint.port = split_address(address)
            self._network.endpoints.append(endpoint)
        for endpoint in former.values():
            if endpoint.connection is not None:
                endpoint.connection.close("no longer a member")
