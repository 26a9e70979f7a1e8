"""How a node with an empty data directory becomes part of a cluster, and never of a second one.

The storage id is durable before it is sent to anybody, and the initial configuration names the storage id of every member. So:
- all initial members answer and none is part of a cluster: they form one, each from the same answers;
- a peer already formed the cluster with *our* storage id in it: this node came late, and begins with the same configuration;
- a peer knows a cluster without our storage id: this disk is new to it. The node has no vote and waits to be added or replaced.
The first start therefore needs all initial members at once; an unreachable one might know a cluster that we must not duplicate.
A node that was restored from a backup only ever begins a cluster: it waits where another would ask to be added.
"""

import asyncio

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.peers.dialling import HELLO_S_MAX, say_hello
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION, Welcome
from quorate.cluster.peers.member_discovery import MemberDiscovery
from quorate.cluster.storage.directory import OF_BACKUP
from quorate.cluster.wire.tcp import Resolve, resolve
from quorate.errors import QuorateError
from quorate.logs import logger
from quorate.protocols.core import Configuration

ROUND_S = 0.1
"""Between two rounds of asking."""
DISCOVERY_ROUND_S = 0.5
"""The same where each round asks a name server too."""
ANSWER_S_MAX = 2 * HELLO_S_MAX
"""For a member's answer, the look-up of its name included; one that takes longer is asked again in the next round."""
LOG_ROUNDS = 50
"""Rounds between two log lines that say who is missing."""


class Forming:
    """Asks the initial members until it is clear how to begin. `detail` says what it waits for, for /ready and status."""

    def __init__(self, config: NodeConfig, identity: PeerIdentity, resolve: Resolve = resolve) -> None:
        self._config = config
        self._resolve = resolve
        self._identity = identity
        self._log = logger()
        self._refusal = ""
        self._discovery = MemberDiscovery(config.discover, identity, resolve) if config.discover.is_on else None
        self.is_upgraded = False
        """Whether the cluster begins without a node of the older release."""
        self.detail = "asking the other members whether they know the cluster"

    async def run(self) -> Configuration:
        """The initial configuration; empty if this node has to wait until it is added."""
        rounds = 0
        while True:
            found, missing = await self._ask_all()
            if found is not None:
                return found
            self.detail = (
                f"waiting for {', '.join(missing)}: the first start needs all initial members once, "
                "because one that does not answer might already know the cluster"
            )
            if rounds % LOG_ROUNDS == 0:
                self._log.info("forming the cluster", missing=missing)
            rounds += 1
            await asyncio.sleep(ROUND_S if self._discovery is None else DISCOVERY_ROUND_S)

    async def _ask_all(self) -> tuple[Configuration | None, list[str]]:
        """One round, of all members at once: (how to begin, nobody) or (None, who did not answer)."""
        problem = ""
        if self._discovery is not None:
            # Those that were found are asked even if some are missing: one may know the cluster.
            members, problem = await self._discovery.find()
            self._config = self._config.model_copy(update={"members": members})
        others = [name for name in self._config.members if name != self._config.node]
        asked = [asyncio.create_task(self._ask(name)) for name in others]
        answers: dict[str, Welcome | str] = {}
        try:
            for next_answer in asyncio.as_completed(asked):
                name, answer = await next_answer
                if isinstance(answer, Configuration):
                    return answer, []
                answers[name] = answer
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        welcomes = {name: answer for name in others if isinstance(answer := answers[name], Welcome)}
        for name, welcome in welcomes.items():
            if welcome.member:
                # It came in place of an initial member, and does not know how the cluster began; another may.
                if isinstance(outcome := self._newcomer(name), Configuration):
                    return outcome, []
                answers[name] = outcome
        if problem:
            return None, [problem]
        if missing := [f"{name} ({answer})" for name in others if isinstance(answer := answers[name], str)]:
            return None, missing
        storages = {name: welcome.storage for name, welcome in welcomes.items()} | {self._config.node: self._identity.storage}
        mine = _backup_of(self._identity.storage)
        if differing := [name for name in others if _backup_of(storages[name]) != mine]:
            # Else a majority of empty nodes would outvote the data.
            why = "does not hold the backup that this node was restored from" if mine else "was restored from a backup, this node was not"
            return None, [
                f"{name} ({why}: run `quorate restore` with the same file, groups and release on every node)" for name in differing
            ]
        self.is_upgraded = all(welcome.protocol == PROTOCOL_VERSION for welcome in welcomes.values())
        return self._config.configuration(storages), []

    async def _ask(self, name: str) -> tuple[str, Configuration | Welcome | str]:
        """What a member answers: how to begin if it knows that, its welcome if not, or why there is none."""
        address = self._config.members[name].peer
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                stream, welcome = await say_hello(self._identity, name, self._config.routes.get(name, address), resolve=self._resolve)
        except (OSError, TimeoutError, ValueError):  # ValueError: a name that no resolver takes
            return name, address
        except QuorateError as refusal:
            if refusal.message != self._refusal:
                self._refusal = refusal.message
                self._log.warning("a member refuses this node", peer=name, reason=refusal.message)
            return name, self._newcomer(name) if "replaced" in refusal.details else refusal.message
        stream.close("only asked")
        return name, self._late(name, welcome) if welcome.bootstrap else welcome

    def _late(self, peer: str, welcome: Welcome) -> Configuration | str:
        initial = Configuration.decode(welcome.bootstrap, 0)
        mine = initial.get(self._config.node)
        if mine is not None and mine.storage == self._identity.storage:
            self.is_upgraded = welcome.oldest_protocol == PROTOCOL_VERSION
            return initial
        return self._newcomer(peer)

    def _newcomer(self, peer: str) -> Configuration | str:
        node = self._config.node
        if _backup_of(self._identity.storage):
            return (
                f"is part of a cluster, and a backup becomes a new one: restore it on {peer} too, or correct the address. If {node} alone "
                f"was lost, start it with an empty data directory and run `quorate member replace {node}`"
            )
        self.detail = (
            f"{peer} knows the cluster, but not this disk: if {node} lost its disk, run `quorate member replace {node}`; "
            f"if it is new, run `quorate member add {node}`"
        )
        self._log.warning("this disk is new to the cluster", detail=self.detail)
        return Configuration()


def _backup_of(storage: str) -> str:
    """The backup that a disk began with; empty for none."""
    return storage.partition(OF_BACKUP)[2]
