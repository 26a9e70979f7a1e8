"""Discovers the members according to the `discover` setting, from SRV records (RFC 2782) or from a file that another program writes.

A result is complete only if it has exactly the expected number of nodes, including this node. Discovery counts nodes rather than DNS
records, so it connects to each address to find out which node is there. Numeric member IDs are assigned in the order of the member names,
so all nodes that find the same members assign the same IDs.
"""

import asyncio
import os
from pathlib import Path
from typing import NamedTuple

lazy from dns.asyncresolver import Resolver
lazy from dns.exception import DNSException

from quorate.cluster.config.address_checks import addresses_of, destination_problems
from quorate.cluster.config.setting_values import load_values, read_toml
from quorate.cluster.config.settings import DiscoverConfig, MemberConfig, Members, Section, checked_dialable
from quorate.cluster.peers.dialing import say_hello
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import ANY_NODE, Welcome
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.wire.tcp import LOOKUP_S_MAX, Address, Resolve, join_address, split_address
from quorate.errors import QuorateError
from quorate.protocols.core import NUMBER_MAX, NodeId

REDISCOVERY_INTERVAL_S = 2.0
"""The interval at which a member repeats discovery while it cannot reach all other members."""


class DiscoveryResult(NamedTuple):
    """The members that have been found so far."""

    members: dict[NodeId, MemberConfig]
    problem: str = ""
    """The reason why these members cannot bootstrap a cluster, or an empty string if they can."""


class MembersFile(Section):
    members: Members


class MemberDiscovery:
    """Discovers the members of the cluster. Results are never cached. Problems are reported in the `DiscoveryResult` rather than raised."""

    def __init__(self, config: DiscoverConfig, identity: PeerIdentity, resolve: Resolve) -> None:
        self._config = config
        self._identity = identity
        self._resolve = resolve

    async def find(self) -> DiscoveryResult:
        config = self._config
        members, problem = await (self._from_dns(str(config.dns)) if config.file is None else asyncio.to_thread(_from_file, config.file))
        if not problem and config.expect not in (None, len(members)):
            problem = f"lists {', '.join(members) or 'no members'}, but discover.expect is {config.expect}"
        if not problem and self._identity.node not in members:
            problem = f"lists {', '.join(members) or 'no members'}, but not {self._identity.node}"
        return DiscoveryResult(members, problem and f"{config.file or config.dns} ({problem})")

    async def keep_discovering(self, network: PeerNetwork) -> None:
        """Repeats discovery periodically while any peer link is down.

        If all members change their addresses at the same time, discovery is the only way for them to find each other.
        """
        while True:
            await asyncio.sleep(REDISCOVERY_INTERVAL_S)
            if not all(link.is_up for link in network.links.values()):
                network.set_listed({name: member.peer for name, member in (await self.find()).members.items()})

    async def _from_dns(self, service: str) -> DiscoveryResult:
        try:
            resolver = self._resolver()
            records = await resolver.resolve(service, "SRV", search=True)
        except (DNSException, OSError) as error:
            return DiscoveryResult({}, str(error))
        targets = sorted({(record.target.to_text(omit_final_dot=True), record.port) for record in records})
        if len(targets) > NUMBER_MAX:
            return DiscoveryResult({}, f"has {len(targets)} records, which exceeds the maximum cluster size")
        nodes: dict[NodeId, Welcome] = {}
        problems: list[str] = []
        for target, response in zip(targets, await asyncio.gather(*(self._query(resolver, *target) for target in targets))):
            if isinstance(response, str):
                problems.append(f"{join_address(*target)}: {response}")
            elif nodes.setdefault(response.node, response).storage != response.storage:
                problems.append(f"two nodes are named {response.node}")
        members = {
            name: MemberConfig(number=number, peer=nodes[name].address, client=nodes[name].client_address)
            for number, name in enumerate(sorted(nodes), 1)
        }
        return DiscoveryResult(members, "; ".join(problems))

    def _resolver(self) -> Resolver:
        resolver = Resolver(configure=self._config.server is None)
        resolver.lifetime = LOOKUP_S_MAX
        if self._config.server is not None:
            host, resolver.port = split_address(self._config.server)
            resolver.nameservers = [host]
        return resolver

    async def _query(self, resolver: Resolver, host: str, port: int) -> Welcome | str:
        """Returns the `Welcome` message of the node at this address. If the handshake fails, returns a string that describes
        the failure.
        """

        async def by_server(host: str, port: int) -> list[Address]:
            return [address for found in (await resolver.resolve_name(host)).addresses() for address in await self._resolve(found, port)]

        resolve = self._resolve if self._config.server is None else by_server
        try:
            stream, welcome = await say_hello(self._identity, ANY_NODE, join_address(host, port), resolve=resolve)
            stream.close("query complete")
            checked_dialable(welcome.address)
            checked_dialable(welcome.client_address)
        except (OSError, ValueError, DNSException, QuorateError) as error:
            return str(error) or "no response"
        return welcome


def member_file_problems(config: DiscoverConfig) -> list[str]:
    """Returns a message for each error in `discover.file`. A missing file is not an error, because the file can be created later."""
    if config.file is None or not os.path.exists(config.file):
        return []
    found = _from_file(config.file)
    problems = [found.problem] if found.problem else destination_problems(addresses_of(found.members))
    return [f"discover.file: {config.file}: {problem}" for problem in problems]


def _from_file(path: Path) -> DiscoveryResult:
    try:
        return DiscoveryResult(load_values(MembersFile, read_toml(path)).members)
    except OSError as error:
        return DiscoveryResult({}, error.strerror or str(error))
    except ValueError as error:
        return DiscoveryResult({}, str(error))
