"""Serves `status_of`, with which clients of all releases search for the leader.

A client has one such request in flight to each node, and repeats it until a node reports that it leads. Any other node therefore holds a
repeated request until it learns of a leader. A first request is answered at once, because it also shows that the node can serve reads.
"""

import asyncio
from collections.abc import Callable, Mapping

from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import Replica
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import QuorateError

REPEAT_S = 0.25
"""How long responses are remembered. A search repeats its request much sooner, and a periodic health check much later."""


class StatusPolls:
    """Answers or holds the status requests of a node's clients."""

    def __init__(self, node: HostingNode, status_of: Callable[[str], Mapping[str, object]]) -> None:
        self._node = node
        self._status_of = status_of
        self._answered: set[tuple[ServerConnection, Replica, int]] = set()
        """The recent responses, each with the `LeaderWait.found_count` at its time."""
        self._held: set[tuple[ServerConnection, Replica]] = set()
        self._statuses: dict[tuple[Replica, int], Mapping[str, object]] = {}
        """The statuses that were built in this iteration of the event loop."""

    def serve(self, connection: ServerConnection, id: int, group: str) -> None:
        try:
            replica = self._node.replica(group)
        except QuorateError:
            connection.reply(id, self._status_of(group))
            return

        def resume() -> None:
            self._held.remove((connection, replica))
            self._answer(connection, id, replica)

        if (connection, replica, replica.leader_wait.found_count) in self._answered and (connection, replica) not in self._held:
            self._held.add((connection, replica))
            replica.leader_wait.hold(resume)
        else:
            self._answer(connection, id, replica)

    def _answer(self, connection: ServerConnection, id: int, replica: Replica) -> None:
        key = replica, replica.leader_wait.found_count
        if key not in self._statuses:
            self._statuses[key] = self._status_of(replica.group)
            asyncio.get_running_loop().call_soon(self._statuses.clear)
        if replica.core.leader != replica.node:
            if not self._answered:
                asyncio.get_running_loop().call_later(REPEAT_S, self._answered.clear)
            self._answered.add((connection, *key))
        connection.reply(id, self._statuses[key])
