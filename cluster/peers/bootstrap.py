"""Bootstraps a node that has an empty data directory, so that the node joins a cluster and never creates a second cluster.

A node stores its storage id durably before it sends the id to any peer, and the initial configuration contains the storage id of every
member. There are three cases:

- All initial members respond, and none of them belongs to a cluster. They bootstrap a new cluster, and every member derives the initial
  configuration from the same responses.
- A peer has already bootstrapped the cluster with *this* node's storage id. This node is late, and starts with the same configuration.
- A peer belongs to a cluster that does not know this node's storage id, so this node's disk is new. The node has no vote, and waits to be
  added or replaced.

The first start therefore requires all initial members to be reachable at the same time, because an unreachable member might already belong
to a cluster. A node that was restored from a backup can only bootstrap a new cluster. In the third case, such a node keeps retrying instead
of waiting to be added.

The initial members may since have been joined by others, or have left or moved, and a node does not know the later members. A node that
one of those has connected to therefore creates no cluster, and waits until that member accepts its disk. One or two initial members give
them time to connect. A node that waits declines to be an initial member, because it would never learn the initial configuration.
"""

import asyncio

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.peers.dialing import HELLO_S_MAX, say_hello
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION, Hello, Welcome
from quorate.cluster.peers.member_discovery import MemberDiscovery
from quorate.cluster.peers.peers import REFUSED_BACKOFF_S
from quorate.cluster.replicated_log import FIRST_COMMANDS_VERSION, FORMATS
from quorate.cluster.storage.storage_ids import BACKUP_SEPARATOR
from quorate.cluster.wire.tcp import Resolve, resolve
from quorate.errors import QuorateError
from quorate.logs import logger
from quorate.protocols.core import Configuration

ROUND_S = 0.1
"""The interval between attempts to query all initial members."""
DISCOVERY_ROUND_S = 0.5
"""The interval between attempts to query all initial members, when each attempt also performs member discovery."""
RESPONSE_S_MAX = 2 * HELLO_S_MAX
"""The timeout for a member's response, including name resolution. A member that times out is queried again in the next attempt."""
LISTEN_S = REFUSED_BACKOFF_S
"""How long one or two initial members wait for a later member to connect. It is the longest delay between that member's attempts."""
LOG_ROUNDS = 50
"""The number of bootstrap attempts between log messages that list the missing members."""
DECLINES = "creates no cluster, because it has join = true or has met a member of an existing one; see its status"
UNREACHABLE = OSError, TimeoutError, ValueError
"""The errors of a query that did not reach its peer. ValueError means that the host name is invalid."""


class Bootstrapper:
    """Queries the initial members until it can determine this node's initial configuration.

    `detail` describes what the node is waiting for, and is shown by /ready and `quorate status`.
    """

    def __init__(self, config: NodeConfig, identity: PeerIdentity, resolve: Resolve = resolve) -> None:
        self._config = config
        self._resolve = resolve
        self._identity = identity
        self._log = logger()
        self._refusal = ""
        self._has_reported = False
        self._discovery = MemberDiscovery(config.discover, identity, resolve) if config.discover.is_on else None
        self.commands_version = FIRST_COMMANDS_VERSION
        """The newest command version that all of the cluster's initial members support."""
        self.detail = "checking whether the other members already belong to a cluster"

    async def run(self, *, may_have_grown: bool = False) -> Configuration:
        """Returns the initial configuration. The configuration is empty if this node must wait to be added to the cluster."""
        config, identity, rounds = self._config, self._identity, 0
        if may_have_grown and (len(config.members) or config.discover.expect) in (1, 2) and not _backup_of(identity.storage):
            await asyncio.sleep(LISTEN_S)
        while True:
            found, missing = await self._query_all()
            if found is not None:
                return found
            if identity.dialer is not None and not identity.may_found:
                if (found := await self._query_dialer(identity.dialer)) is not None:
                    return found
            else:
                self.detail = (
                    f"waiting for {', '.join(missing)}: all initial members must be reachable for the first start, because an "
                    "unreachable member might already belong to a cluster"
                )
                if rounds % LOG_ROUNDS == 0:
                    self._log.info("bootstrapping the cluster", missing=missing)
            rounds += 1
            await asyncio.sleep(ROUND_S if self._discovery is None else DISCOVERY_ROUND_S)

    async def _query_all(self) -> tuple[Configuration | None, list[str]]:
        """Queries all members concurrently, and returns a pair: the initial configuration and the members that are still missing.

        The configuration is None if it cannot be determined yet. Otherwise the list of missing members is empty.
        """
        problem = ""
        if self._discovery is not None:
            # The members found so far are queried even if some are missing, because one of them may already belong to the cluster.
            members, problem = await self._discovery.find()
            self._config = self._config.model_copy(update={"members": members})
        others = [name for name in self._config.members if name != self._config.node]
        queries = [asyncio.create_task(self._query(name)) for name in others]
        responses: dict[str, Welcome | str] = {}
        try:
            for next_response in asyncio.as_completed(queries):
                name, response = await next_response
                if isinstance(response, Configuration):
                    return response, []
                responses[name] = response
        finally:
            for task in queries:
                task.cancel()
            await asyncio.gather(*queries, return_exceptions=True)
        welcomes = {name: response for name in others if isinstance(response := responses[name], Welcome)}
        for name, welcome in welcomes.items():
            if welcome.member:
                # This peer replaced an initial member and does not have the initial configuration, but another peer may have it.
                if isinstance(outcome := self._wait_to_be_added(name), Configuration):
                    return outcome, []
                responses[name] = outcome
            elif welcome.declines_founding:
                responses[name] = DECLINES
        if problem:
            return None, [problem]
        if missing := [f"{name} ({response})" for name in others if isinstance(response := responses[name], str)]:
            return None, missing
        storages = {name: welcome.storage for name, welcome in welcomes.items()} | {self._config.node: self._identity.storage}
        mine = _backup_of(self._identity.storage)
        if differing := [name for name in others if _backup_of(storages[name]) != mine]:
            # Otherwise a majority of empty nodes would outvote the nodes that have the data.
            reason = "was not restored from the same backup as this node" if mine else "was restored from a backup, but this node was not"
            return None, [
                f"{name} ({reason}: run `quorate restore` with the same file, groups and release on every node)" for name in differing
            ]
        if not self._identity.may_found:
            return None, []
        self.commands_version = commands_version_of(min((welcome.protocol for welcome in welcomes.values()), default=PROTOCOL_VERSION))
        return self._config.configuration(storages), []

    async def _query(self, name: str) -> tuple[str, Configuration | Welcome | str]:
        """Queries one member, and returns a pair: the member's name and the outcome.

        If the response is enough to determine the initial configuration, the outcome is that configuration. Otherwise the outcome is the
        member's `Welcome` message, or a string that describes the failure.
        """
        address = self._config.members[name].peer
        try:
            welcome = await self._greet(name, address)
        except UNREACHABLE:
            return name, address
        except QuorateError as refusal:
            if refusal.message != self._refusal:
                self._refusal = refusal.message
                self._log.warning("a member refused this node", peer=name, reason=refusal.message)
            return name, self._wait_to_be_added(name) if "replaced" in refusal.details else refusal.message
        return name, self._join_late(name, welcome) if welcome.bootstrap else welcome

    async def _query_dialer(self, dialer: Hello) -> Configuration | None:
        """Returns the initial configuration once a member that has connected to this node accepts its disk."""
        try:
            welcome = await self._greet(dialer.source, dialer.address)
        except (*UNREACHABLE, QuorateError):
            self._report_new_disk(dialer.source)
            return None
        outcome = self._join_late(dialer.source, welcome) if welcome.bootstrap else Configuration()
        assert isinstance(outcome, Configuration), "a restored node does not ask its dialer"
        return outcome

    async def _greet(self, name: str, address: str) -> Welcome:
        async with asyncio.timeout(RESPONSE_S_MAX):
            stream, welcome = await say_hello(self._identity, name, self._config.routes.get(name, address), resolve=self._resolve)
        stream.close("query complete")
        return welcome

    def _join_late(self, peer: str, welcome: Welcome) -> Configuration | str:
        initial = Configuration.decode(welcome.bootstrap, 0)
        mine = initial.get(self._config.node)
        if mine is not None and mine.storage == self._identity.storage:
            self.commands_version = commands_version_of(welcome.oldest_protocol)
            return initial
        return self._wait_to_be_added(peer)

    def _wait_to_be_added(self, peer: str) -> Configuration | str:
        node = self._config.node
        if _backup_of(self._identity.storage):
            return (
                f"already belongs to a cluster, but a restore creates a new one: restore the backup on {peer} too, or correct "
                f"the address. If only {node} was lost, start it with an empty data directory and run `quorate member replace "
                f"{node}`"
            )
        self._identity.is_joining = True
        self._report_new_disk(peer)
        return Configuration()

    def _report_new_disk(self, peer: str) -> None:
        if self._has_reported:
            return
        self._has_reported = True
        node, dialer, listed = self._config.node, self._identity.dialer, self._config.members.get(peer)
        address = dialer.client_address if dialer is not None and dialer.source == peer else listed and listed.client
        where = f" --endpoints {address}" if address else ""
        self.detail = (
            f"{peer} belongs to the cluster, but does not recognize this disk: if {node} lost its disk, run `quorate member replace "
            f"{node}{where}`; if it is new, run `quorate member add {node}{where}`; to create a new cluster instead, stop all nodes of "
            f"the old one, and restart {node}"
        )
        self._log.warning("this disk is new to the cluster", detail=self.detail)


def commands_version_of(protocol: int) -> int:
    """Returns the command version that every node with this peer protocol version supports."""
    return max((version for version, formats in FORMATS.items() if formats.protocol <= protocol), default=FIRST_COMMANDS_VERSION)


def _backup_of(storage: str) -> str:
    """Returns the identifier of the backup that a disk was restored from, or an empty string if the disk was not restored."""
    return storage.partition(BACKUP_SEPARATOR)[2]
