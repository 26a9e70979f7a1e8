"""Carries lease renewals to the leader in batches, for the client port and the etcd port.

A node holds renewals while its group has no leader, and sends them on a tunnel that carries nothing else. The leader applies the same rules
as to a single renewal, and a batch waits for a read barrier that starts after its arrival. A node never confirms a renewal by itself.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice, repeat
from typing import Any, NamedTuple

from quorate.backoff import Backoff
from quorate.clock import Clock
from quorate.cluster.kv.leases import Renewal
from quorate.cluster.kv.watch_rpc import machine_of
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.tunnel import Tunnel
from quorate.cluster.replica.replica import call_locally
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.dispatch import unexpected_failure
from quorate.cluster.wire.paced import CLIENT_ELEMENTS_MAX
from quorate.errors import BadRequest, Forbidden, Overloaded, QuorateError, Unavailable
from quorate.protocols.shared.sessions import plain
lazy from quorate.cluster.replica.reading import Responder
lazy from quorate.cluster.replica.replica import Replica

HOLD_MS_MAX = 5_000
"""How long a node tries to deliver a renewal. This outlasts an election with a split vote, and clients try other nodes meanwhile."""
HELD_MAX = 20_000
"""The maximum number of requests that wait in one group, which is two for each client that a node accepts."""
BATCHES_MAX = 8
"""The number of batches that are in flight together. They take the leader a few milliseconds."""
RETRY_S = Backoff(0.02, 0.16)
"""The delay after a round that has answered nothing. It grows only while the leader fails, and not while there is none."""
ELECTION_TIMEOUTS_MAX = 2
"""The time after which a silent tunnel is replaced. A leader that cannot pass a read barrier in this time has stepped down."""

Grant = Sequence[int]
"""A lease's ID and the log index of its grant, optionally followed by the serial number and the nonce of its owner's renewal. The index
lets a follower check the owner without being up to date.
"""
Result = bool | int | None
"""True if the lease is renewed, None if the leader waits for a log entry about it, and False if it needs an ordinary keep-alive. An owner
can also get the result of `shortened_ttl_ms`.
"""


def shortened_ttl_ms(replica: Replica, id: int, now_ms: int) -> int | None:
    """Returns the TTL to confirm to the owner of a PENDING lease if the checkpoint would wait behind large entries, and otherwise None.

    More than half of the TTL outlasts the owner's next renewal.
    """
    machine = machine_of(replica)
    left_ms, lease = machine.deadlines.recorded_ms(id, now_ms), machine.leases.get(id)
    return left_ms if lease is not None and left_ms > lease.ttl_ms // 2 and replica.is_transferring() else None


def renew_grants(replica: Replica, clock: Clock, grants: list[Grant], is_idle: bool, responder: Responder, request_id: int) -> None:
    """Renews leases on the leader with one read barrier, and responds with a `Result` for each."""
    machine, term = machine_of(replica), replica.applier.term

    def renew(grant: Grant, now_ms: int) -> Result:
        id, index, *ownership = grant
        if (lease := machine.leases.get(id)) is None or lease.granted != index:
            return False
        if ownership and not machine.deadlines.is_sole_owner(id, ownership[0], ownership[1], now_ms, term):
            return False
        if (renewal := machine.deadlines.renew(id, now_ms, term)) is Renewal.PENDING:
            return shortened_ttl_ms(replica, id, now_ms) if ownership else None
        return renewal is Renewal.RENEWED

    def confirm() -> list[Result]:
        now_ms = clock.now_ms()  # The holders cannot renew while they wait for the barrier.
        return [renew(grant[:2], now_ms) if result is True else result for result, grant in zip(results, grants, strict=True)]

    if not replica.serving:
        raise replica.not_leader()
    results = list(map(renew, grants, repeat(clock.now_ms())))
    for command in machine.lease_checkpoints(clock.now_ms(), term) if None in results else ():
        replica.propose_own(plain(command))
    if is_idle:
        replica.confirm_idle(responder, request_id, confirm, term)
    else:
        replica.read_for(responder, request_id, confirm, Consistency.LINEARIZABLE, term)


def enforces_access(node: HostingNode) -> bool:
    return node.access is not None and node.access.is_required


class _Request(NamedTuple):
    grants: list[Grant]
    is_idle: bool
    until_ms: int
    respond: Callable[[Sequence[Result]], None]


class Forwarder:
    """Forwards the renewals of all groups of a node. `start` runs a task that is cancelled when the node stops."""

    def __init__(self, node: HostingNode, start: Callable[[Coroutine[object, object, None]], object]) -> None:
        self._node = node
        self._start = start
        self._waiting: dict[Replica, deque[_Request]] = {}
        """The requests of each group, which stay in the queue while they are in flight."""
        self._rounds: dict[Replica, asyncio.Timeout] = {}
        self._tunnels: dict[str, Tunnel] = {}
        self._opening: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def forward(self, replica: Replica, grants: list[Grant], respond: Callable[[Sequence[Result]], None], *, is_idle: bool) -> None:
        """Renews leases for an authorized caller. An idle renewal may be delayed briefly.

        `respond` is called once, with a result for each lease, or with none if no leader has answered in time.
        """
        assert len(grants) <= CLIENT_ELEMENTS_MAX, len(grants)
        if replica not in self._waiting:
            self._waiting[replica] = deque()
            replica.on_leadership.append(partial(self._abandon_round, replica))
        waiting = self._waiting[replica]
        if len(waiting) >= HELD_MAX:
            raise Overloaded(f"{HELD_MAX} lease renewals are already waiting for the leader on {self._node.name}; retry later")
        if not waiting:
            self._start(self._send_all(replica, waiting))
        waiting.append(_Request(grants, is_idle, self._node.clock.now_ms() + HOLD_MS_MAX, respond))

    def _abandon_round(self, replica: Replica) -> None:
        """Stops waiting for a leader that has been replaced, because it may never answer."""
        if (round := self._rounds.get(replica)) is not None and not round.expired():
            round.reschedule(asyncio.get_running_loop().time())

    async def _send_all(self, replica: Replica, waiting: deque[_Request]) -> None:
        failure_count = 0
        while waiting:
            leader, answered_count = replica.core.leader, 0
            if leader is None:
                failure_count = 0
            else:
                try:
                    async with asyncio.timeout(None) as self._rounds[replica]:
                        answered_count, failure_count = await self._send_round(replica, leader, waiting), 0
                except QuorateError, OSError:  # The callers get an error if no later round succeeds.
                    failure_count += 1
                except Exception as error:  # Nothing else would answer the waiting requests.
                    failure_count += 1
                    unexpected_failure(error)
                finally:
                    del self._rounds[replica]
            now_ms = self._node.clock.now_ms()
            while waiting and (waiting[0].until_ms <= now_ms or replica.refusal):
                waiting.popleft().respond(())
            if waiting and not answered_count:
                await asyncio.sleep(RETRY_S.delay(failure_count))

    async def _send_round(self, replica: Replica, leader: str, waiting: deque[_Request]) -> int:
        """Sends the oldest requests to the leader, and returns the number of those that have been answered."""
        node, timeout_s = self._node, ELECTION_TIMEOUTS_MAX * self._node.election_timeout_ms / 1000
        if leader == replica.node:
            batch = next(_batches(waiting, BATCHES_MAX * CLIENT_ELEMENTS_MAX))
            results = await call_locally(timeout_s, partial(renew_grants, replica, node.clock, _grants(batch), _is_idle(batch)))
            return self._deliver(batch, results, waiting)
        tunnel = await self._tunnel_to(leader)
        batches, answered_count = list(islice(_batches(waiting, CLIENT_ELEMENTS_MAX), BATCHES_MAX)), 0
        is_enforced = enforces_access(node)
        responses = [tunnel.call("keep_all_alive", (replica.group, _grants(batch), _is_idle(batch), is_enforced)) for batch in batches]
        try:
            async with asyncio.timeout(timeout_s):
                for batch, response in zip(batches, responses, strict=True):
                    try:
                        results = await response
                    except BadRequest, Forbidden:  # An ordinary keep-alive needs no node's permissions.
                        results = ()
                    answered_count += self._deliver(batch, results, waiting)
        except TimeoutError:
            tunnel.abort(f"{leader} has not confirmed lease renewals within {timeout_s:g} s")
            raise
        finally:
            for response in responses:
                response.cancel()
        return answered_count

    def _deliver(self, batch: list[_Request], results: Any, waiting: deque[_Request]) -> int:
        """Answers a batch from the front of the queue, and returns the number of answers. A request that is pending is queued again."""
        now_ms, remaining, answered_count = self._node.clock.now_ms(), chain(results, repeat(False)), 0
        for request in batch:
            waiting.popleft()
            own = list(islice(remaining, len(request.grants)))
            if own.count(None) == len(own) and now_ms < request.until_ms:
                waiting.append(request)
            else:
                request.respond(own)
                answered_count += 1
        return answered_count

    async def _tunnel_to(self, member: str) -> Tunnel:
        """Returns the tunnel that all groups share."""
        async with self._opening[member]:
            if (tunnel := self._tunnels.get(member)) is not None and tunnel.is_open:
                return tunnel
            is_closed = asyncio.Event()
            tunnel = Tunnel(is_closed.set)
            await self._node.peers.tunnel_to(member)(tunnel)
            if not tunnel.is_open:
                raise Unavailable(f"{member} has closed the tunnel")
            self._tunnels[member] = tunnel
            self._start(_close_at_stop(tunnel, is_closed))
            return tunnel


async def _close_at_stop(tunnel: Tunnel, is_closed: asyncio.Event) -> None:
    try:
        await is_closed.wait()
    finally:
        tunnel.abort("the node is stopping")


def _batches(requests: Iterable[_Request], grant_count_max: int) -> Iterator[list[_Request]]:
    batch: list[_Request] = []
    grant_count = 0
    for request in requests:
        if (grant_count := grant_count + len(request.grants)) > grant_count_max:
            yield batch
            batch, grant_count = [], len(request.grants)
        batch.append(request)
    yield batch


def _grants(batch: list[_Request]) -> list[Grant]:
    return [grant for request in batch for grant in request.grants]


def _is_idle(batch: list[_Request]) -> bool:
    return all(request.is_idle for request in batch)
