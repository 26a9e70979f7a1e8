"""Leader discovery. The client queries the status of all nodes, or follows the redirect from a node that rejects a request.

A search accepts only a node that reports itself as the leader, and never a leader of an older term. While there is no leader, requests wait
in the client. A node holds a repeated status request until it learns of a leader (node/rpc/status_polls.py), so a search costs it only a
few responses. A leader that the other nodes name but that does not respond is reached through one of them (relays.py).
"""

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

from quorate.clock import sleep
from quorate.cluster.client.admission import admits
from quorate.cluster.client.attempts import DeadlinePassed
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.network import Endpoint, Network
from quorate.cluster.client.relays import Relays
from quorate.cluster.client.scheduling import Waiters, backoff_ms
from quorate.cluster.client.status import NodeStatus, decode_status
from quorate.cluster.wire.batches import LONG_COUNT_MAX
from quorate.errors import Forbidden, NotLeader, QuorateError, Unavailable, recreated

STATUS_MS_MAX = 2000
"""The timeout of a status request. A node that takes longer is considered unresponsive."""
REDIRECTS_MAX = 3
"""The maximum number of redirects to follow before searching for the leader again. Without a limit, two nodes could redirect a request to
each other forever.
"""
CONNECT_AFTER_ROUNDS = 3
"""For how many rounds, about 50 ms, a search connects only to the leader that a connected node names. Trying to reach the failed leader
would only cost CPU time while renewals are urgent.
"""
FORBIDDEN_AFTER_ROUNDS = 5
"""How many times a leader search polls the nodes before it reports Forbidden. A single Forbidden error is not conclusive. It might be left
over from an earlier search, or come from a node that has not learned about a new user yet.
"""
EXPLORE_AFTER_MS = 1000
"""How long a search lasts before the client looks for other nodes behind a load balancer. An ordinary election ends sooner."""
RESUME_ROUNDS_MAX = 8
"""For how many iterations of the event loop new requests queue up behind those that a pause has delayed."""
TERM_POLL_MS = 1000
"""The interval for polling the nodes for their current term. Polling runs only while a caller is iterating over `Leader.terms`."""


class _Report(NamedTuple):
    """A node's report that another node is the leader."""

    source: str
    leader: str
    leadership_ms: int


class Leader:
    """Tracks the leader of one group and holds the connection to it."""

    def __init__(self, network: Network, relays: Relays, group: str) -> None:
        self.connection: Connection | None = None
        self.term = 0
        """The highest term that is known to have had a leader. Any leader of a lower term has been replaced. Terms without an elected
        leader are ignored, because such a term might not be stored on any node's disk yet, and its number could then be used again.
        """
        self._leading_term = 0
        """The term in which the current leader was found, or a lower bound for that term."""
        self._cluster_id = ""
        """The ID of the cluster that `term` and `_leading_term` belong to."""
        self._network = network
        self.relays = relays
        self._group = group
        self._timing = network.timing
        self._leader_waiters: Waiters[Connection | None] = Waiters("a leader")
        self._node_waiters: Waiters[Connection | None] = Waiters("a node")
        self._search: asyncio.Task[None] | None = None
        self._round: asyncio.Future[None] | None = None
        self._pending_status: set[Connection] = set()
        self._undecided: dict[Endpoint, tuple[Connection, NodeStatus]] = {}
        """The statuses that arrived before enough endpoints had named the same cluster."""
        self._redirect_count = 0
        self._report: _Report | None = None
        self._is_paused = False
        """True while requests wait for a move to a better connection to the same leader."""
        self._not_hosted_reasons: dict[str, str] = {}
        """Maps each queried node to the reason why it does not host the group. The reason is empty for a node that hosts the group."""
        relays.senders.append(self)
        network.request_status = self._request_status
        network.on_open.append(self._request_status)
        network.on_lost.append(self._on_lost)
        network.on_silent.append(self._on_silent)
        network.on_sweep.append(lambda now_ms: self._leader_waiters.sweep(now_ms, self.no_leader_error))
        network.on_sweep.append(lambda now_ms: self._node_waiters.sweep(now_ms, self.no_leader_error))

    @property
    def is_known(self) -> bool:
        """True if the leader is connected, or if another node reports one, which a request could then reach."""
        return self.connection is not None or self._is_paused or self._report is not None

    @property
    def has_waiters(self) -> bool:
        return bool(self._leader_waiters or self._node_waiters)

    def no_leader_error(self) -> QuorateError:
        """Returns the error for a request that found no leader. If the nodes reject this client, the result is the error that they sent.
        Otherwise it is an Unavailable error that describes the state of each node.
        """
        if (refusal := self._network.refusal) is not None:
            return recreated(refusal)
        if self._report is not None and not self.relays.is_connected(leader := self._report.leader):
            relaying = self.relays.problems.get(leader, "relaying through another node has not succeeded yet")
            advice = f"check {leader} and the network paths to it"
            return Unavailable(f"cannot reach the leader {leader} ({relaying}): {self._network.describe(advice)}")
        what = "no leader" if self._network.is_responsive else "no node can be reached"
        reason = (
            f"; {min(self._not_hosted_reasons.values())}" if self._not_hosted_reasons and all(self._not_hosted_reasons.values()) else ""
        )
        return Unavailable(f"{what}: {self._network.describe()}{reason}")

    async def wait(self, deadline_ms: int) -> Connection:
        """Waits for a connection to the leader. Raises Unavailable at the deadline."""
        while self.connection is None:
            if (resumed := await self._wait(self._leader_waiters, deadline_ms)) is not None:
                return resumed
        return self.connection

    async def any_node(self, deadline_ms: int) -> Connection:
        """Waits for a connection to any responsive node. Raises Unavailable at the deadline."""
        while (connection := self._network.any_connection()) is None:
            await self._wait(self._node_waiters, deadline_ms)
        return connection

    async def _wait(self, waiters: Waiters[Connection | None], deadline_ms: int) -> Connection | None:
        if self._network.is_closed:
            raise self._network.closed()
        if self._timing.now_ms() >= deadline_ms:
            raise self.no_leader_error()
        found = waiters.add(deadline_ms)
        self._network.begin_sweeping()
        self.search()
        return await found

    def pause(self, connection: Connection) -> bool:
        """Implements `Sender.pause`."""
        if connection is not self.connection:
            return False
        self.connection, self._is_paused = None, True
        return True

    async def resume(self, connection: Connection) -> None:
        """Implements `Sender.resume`. The delayed requests are sent before any later one."""
        for _ in range(RESUME_ROUNDS_MAX):
            if self._leader_waiters and connection.is_open:
                self._leader_waiters.resolve(connection)
                await asyncio.sleep(0)
        self._is_paused = False
        if connection.is_open:
            self.connection = connection
            self._leader_waiters.resolve(None)
        else:
            self.search()

    def close(self) -> None:
        """Fails all requests that are waiting for a connection."""
        self.connection = None
        self._leader_waiters.fail(self._network.closed)
        self._node_waiters.fail(self._network.closed)

    def search(self) -> None:
        """Starts a background search for the leader unless one is already running."""
        if self._search is None and not (self._network.is_closed or self._is_paused):
            self._search = self._network.tasks.start(self._run_search())
            self._search.add_done_callback(self._on_search_done)

    def refused(self, connection: Connection, error: QuorateError | None = None) -> None:
        """Handles a rejection from a node that is not the leader or cannot act as the leader. Follows the node's redirect if possible, and
        otherwise starts a leader search.
        """
        if connection is not self.connection:
            return
        self.connection = None
        source = next((each.name for each in self._network.endpoints if each.connection is connection), "")
        self._report = _Report(source, error.leader, 0) if isinstance(error, NotLeader) and error.leader else None
        hint = self._network.find(error.leader, error.address) if isinstance(error, NotLeader) else None
        if hint and hint.is_responsive and hint.connection and hint.connection is not connection and self._redirect_count < REDIRECTS_MAX:
            self._redirect_count += 1
            self._set_leader(hint.connection)
            # Fetch the new leader's term. Until that term is known, a status response from the old leader could make the client switch
            # back.
            self._request_status(hint)
            return
        if hint is not None:
            self._network.open(hint)
        self.search()

    async def terms(self) -> AsyncIterator[int]:
        """Yields the current term, and then each later term as soon as a search or the periodic poll finds it."""
        latest = -1
        while not self._network.is_closed:
            for endpoint in list(self._network.endpoints):
                self._network.open(endpoint)
                self._request_status(endpoint)
            if self.term > max(latest, 0):
                latest = self.term
                yield latest
            else:
                await sleep(self._timing, TERM_POLL_MS)

    # Leader search

    async def _run_search(self) -> None:
        """Polls every node, with backoff, until a leader is found or no request is waiting for one."""
        attempt, explore_at_ms = 0, self._timing.now_ms() + EXPLORE_AFTER_MS
        while self.connection is None and (self._leader_waiters or self._node_waiters or attempt == 0):
            for endpoint in list(self._network.endpoints):
                if attempt >= CONNECT_AFTER_ROUNDS or not self._network.is_responsive:
                    self._network.open(endpoint)
                self._request_status(endpoint)
            self._follow_report()
            if self._timing.now_ms() >= explore_at_ms:
                self.relays.explore()
            self._round = asyncio.get_running_loop().create_future()
            timer = self._timing.call_later(backoff_ms(attempt, self._network.rng), self._end_round)
            try:
                await self._round
            finally:
                timer.cancel()
            attempt += 1
            if attempt >= FORBIDDEN_AFTER_ROUNDS and isinstance(self._network.refusal, Forbidden):
                self._leader_waiters.fail(self.no_leader_error)
                self._node_waiters.fail(self.no_leader_error)

    def _follow_report(self) -> None:
        if self._report is not None and self._leader_waiters:
            self.relays.reach(self._report.leader, leadership_ms=self._report.leadership_ms)

    def _end_round(self) -> None:
        if self._round is not None and not self._round.done():
            self._round.set_result(None)

    def _on_search_done(self, _: asyncio.Task[None]) -> None:
        self._search = None
        if self.connection is None and (self._leader_waiters or self._node_waiters):
            self.search()

    def _on_lost(self, endpoint: Endpoint, connection: Connection) -> None:
        # A leader whose connection has closed has probably failed. A silent one may only be out of this client's reach.
        has_failed = connection is self.connection and not connection.is_silent
        if self._report is not None and (has_failed or not self.relays.is_connected(self._report.source)):
            self._report = None
        if connection is self.connection:
            self.connection = None
            self.search()

    def _on_silent(self, connection: Connection) -> None:
        """Queries the status of the other nodes as soon as the leader stops responding. One of them might already have been elected, so the
        client does not wait for its connection to the old leader to time out.
        """
        if connection is self.connection:
            for endpoint in list(self._network.endpoints):
                if endpoint.connection is not connection:
                    self._request_status(endpoint)

    def _request_status(self, endpoint: Endpoint) -> None:
        connection = endpoint.connection
        if connection is None or connection in self._pending_status:
            return
        self._pending_status.add(connection)
        response = connection.call("status_of", (self._group,), self._timing.now_ms() + STATUS_MS_MAX)
        response.add_done_callback(lambda response: self._on_status(endpoint, connection, response))
        self._network.begin_sweeping()

    def _on_status(self, endpoint: Endpoint, connection: Connection, response: asyncio.Future[object]) -> None:
        self._pending_status.discard(connection)
        if response.cancelled() or endpoint.connection is not connection:
            response.cancelled() or response.exception()
            return
        try:
            status = decode_status(response.result())
        except QuorateError as error:
            endpoint.problem = f"{type(error).__name__}: {error.message}"
            endpoint.has_answered |= not isinstance(error, DeadlinePassed)
            return
        self.learn(endpoint, connection, status)

    def learn(self, endpoint: Endpoint, connection: Connection, status: NodeStatus) -> None:
        """Updates the client's view of the cluster from a node's status."""
        endpoint.has_answered = True
        if status.upgrade_finished:  # Until then, the node might split a long batch.
            connection.batch_count_max = LONG_COUNT_MAX
        group = status.groups.get(self._group)
        if not admits(self._network, endpoint, status, knows_leader=bool(group and group.leader)):
            if endpoint.offered_id and not self._network.affiliation.is_settled:
                self._undecided[endpoint] = connection, status
            return
        if self._cluster_id not in ("", status.cluster_id):
            self.term = self._leading_term = 0
        self._cluster_id = status.cluster_id
        self._network.identify(endpoint, status.node)
        while self._undecided and self._network.affiliation.is_settled:
            other, (its_connection, its_status) = self._undecided.popitem()
            if other.connection is its_connection and other is not endpoint:
                self.learn(other, its_connection, its_status)
        if endpoint.is_responsive:
            self._node_waiters.resolve(None)
        self._not_hosted_reasons[status.node] = status.ready_detail if group is None else ""
        if group is None or group.term < self.term:
            return
        if group.leader:
            self.term = group.term
            self._report = _Report(status.node, group.leader, group.leadership_ms)
        elif self._report is not None and self._report.source == status.node:
            self._report = None
        self.relays.learn(status)
        for member in group.members:
            self._network.find(member.name, member.client_address)
        if group.role == "leader":
            self._network.keep_only({member.name for member in group.members})
            self._redirect_count = 0
            if endpoint.connection is connection and not self._is_paused and (self.connection is None or group.term > self._leading_term):
                self._set_leader(connection)
        elif self._search is not None:
            if (hint := self._network.find(group.leader, group.leader_address)) is not None:
                self._network.open(hint)
            self._follow_report()

    def _set_leader(self, connection: Connection) -> None:
        before, self.connection = self.connection, connection
        self._leading_term = self.term
        if before is not None and before is not connection and before.is_silent and self._timing.now_ms() >= before.keep_open_until_ms:
            before.abort(
                "the node is not responding, and another node is now the leader"
            )  # The pending requests are retried on the new leader.
        self._leader_waiters.resolve(None)
        self._end_round()
