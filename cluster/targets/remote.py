"""A target that is known only by its endpoints and, optionally, the address of its fault proxy."""

import json
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cached_property
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Any

from quorate.cluster.client.network import parse
from quorate.cluster.client.probe import status
from quorate.cluster.client.status import NodeStatus
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets.records import Capability, Process
from quorate.cluster.targets.target import Target
from quorate.cluster.wire.tcp import join_address, split_address
from quorate.errors import BadRequest, Unavailable
from quorate.waits import waiting_for

REQUEST_S = 5.0
"""The timeout of a request that identifies the nodes. It allows for a distant or busy machine."""
REMEDIES = {
    Capability.PROXY: "give the control address of its fault proxy with --proxy HOST:PORT",
    Capability.CLIENT_PROXY: "give each node a `client` address in the proxy's configuration",
    Capability.PROCESSES: "run the command on the nodes' host, with --compose or --data DIR instead",
    Capability.MEMBERS: "run the command on the nodes' host, with --compose or --data DIR instead",
    Capability.DEVICES: "restart the nodes with both set to true",
}


class RemoteCluster(Target):
    """Any running cluster. Its processes cannot be controlled, and its membership is never changed.

    Args:
        endpoints: The client addresses of one or more nodes. Other members are reached at the addresses that they advertise.
        proxy: The `host:port` of the control API of the fault proxy between the nodes, if there is one.
        credentials: The credentials of a user who may operate the cluster. By default, they are read from the environment.

    Raises:
        BadRequest: An address is invalid, or the proxy belongs to another cluster.
        Unavailable: The proxy does not respond.
    """

    _remedies = REMEDIES

    def __init__(self, endpoints: str | Iterable[str], *, proxy: str = "", credentials: Credentials | None = None) -> None:
        super().__init__()
        self._credentials = credentials or Credentials.from_environment()
        self._given = [join_address(*each) for each in parse(endpoints, self._credentials)]
        self._proxy = proxy.removeprefix("http://").rstrip("/")
        if proxy:
            self._check_proxy()

    @property
    def description(self) -> str:
        return f"the cluster at {','.join(self._given)}"

    @property
    def options(self) -> tuple[str, ...]:
        return "--endpoints", ",".join(self._given), *(("--proxy", self._proxy) if self._proxy else ())

    @property
    def credentials(self) -> Credentials:
        return self._credentials

    @property
    def addresses(self) -> Mapping[str, str]:
        return self._discovered[0]

    @property
    def engine(self) -> str:
        return self._discovered[1]

    @property
    def proxy_address(self) -> str:
        return self._proxy

    @property
    def proxied_addresses(self) -> Mapping[str, str]:
        found = {}
        for port in self._ask_proxy("/ports") if self._proxy else ():
            if port["for"] == "clients":
                found[port["link"].partition(">")[2]] = join_address(split_address(self._proxy)[0], split_address(port["listen"])[1])
        return found

    def process(self, name: str) -> Process:
        try:
            return Process("running", f"{name}/{self.status(name).incarnation}")
        except Unavailable:
            return Process("unknown")

    @cached_property
    def _discovered(self) -> tuple[dict[str, str], str]:
        """The members' addresses and the engine. They are found on first use, because healing may first have to restore client links."""
        responding = self._ask(self._given)
        if not responding:
            raise Unavailable(f"no node of {self.description} is responding; start the nodes, or check the endpoints")
        if len({each.cluster_id for each in responding.values()} - {""}) > 1:
            raise BadRequest(f"the endpoints {','.join(responding)} belong to different clusters; specify the nodes of one cluster")
        groups = [each.groups[DEFAULT_GROUP] for each in responding.values() if DEFAULT_GROUP in each.groups]
        found = {member.name: member.client_address for group in groups for member in group.members}
        # An advertised address might work only on another network, so a given one takes precedence.
        found |= {each.node: address for address, each in responding.items()}
        ours = {"", *(each.cluster_id for each in responding.values())}
        for address, each in self._ask([address for address in found.values() if address not in self._given]).items():
            if each.cluster_id not in ours:
                raise BadRequest(
                    f"a member advertises {address}, but from here that leads to another cluster; specify an endpoint for each member"
                )
        return dict(sorted(found.items())), next(iter(responding.values())).engine

    def _ask(self, addresses: list[str]) -> dict[str, NodeStatus]:
        """Returns the status of each node that responds, keyed by address."""

        def ask(address: str) -> NodeStatus | None:
            try:
                return status(address, timeout_s=REQUEST_S, credentials=self._credentials)
            except Unavailable:
                return None

        with ThreadPoolExecutor(max_workers=max(1, len(addresses))) as pool:
            return {address: reply for address, reply in zip(addresses, pool.map(ask, addresses)) if reply is not None}

    def _check_proxy(self) -> None:
        """Refuses the proxy of another cluster, whose nodes would receive the faults while these nodes passed the checks."""
        try:
            split_address(self._proxy)
        except ValueError:
            raise BadRequest(f"the proxy's address must have the form HOST:PORT, such as 127.0.0.1:8474, got {self._proxy!r}") from None
        storages = {node["node"]: node["storage"] for node in self._ask_proxy("/nodes")}
        for address, reply in self._ask(self._given).items():
            if storages.get(reply.node) not in ("", reply.storage):
                raise BadRequest(
                    f"the fault proxy at {self._proxy} belongs to another cluster, because it does not lead to {reply.node} at {address}; "
                    "specify the endpoints and the proxy of one cluster"
                )

    def _ask_proxy(self, path: str) -> list[Any]:
        try:
            with (
                waiting_for(f"the fault proxy at {self._proxy}"),
                closing(HTTPConnection(*split_address(self._proxy), timeout=REQUEST_S)) as connection,
            ):
                connection.request("GET", path)
                response = connection.getresponse()
                if response.status == HTTPStatus.OK and isinstance(listed := json.load(response), list):
                    return listed
        except OSError as error:
            reason = error.strerror or error
            raise Unavailable(f"the fault proxy at {self._proxy} is not responding ({reason}); start it, or check its address") from None
        except HTTPException, ValueError:
            pass
        raise BadRequest(f"{self._proxy} is not a fault proxy of this release; specify the control address that `quorate proxy` prints")
