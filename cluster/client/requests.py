"""Requests that may be repeated: to the leader, or to any node. What each error means for the next attempt.

The rule: an attempt is repeated only for a reason that another attempt can cure, with a pause where a node could be overloaded,
and never beyond the deadline.
"""

from quorate.clock import sleep
from quorate.cluster.client.connection import Connection, ConnectionLost, DeadlinePassed, NotSent
from quorate.cluster.client.leader import Leader
from quorate.cluster.client.network import Network
from quorate.cluster.client.scheduling import backoff_ms
from quorate.cluster.replicated_log import Consistency
from quorate.errors import ChangeRefused, Forbidden, NotLeader, Overloaded, QuorateError, Superseded, Unavailable, Uncertain

IMMEDIATE_RETRIES = 2
"""Attempts without a pause: a redirect or a lost connection should cost nothing."""
LEADER_WAIT_MS = 300
"""A read that any node can answer waits so long for the leader, about one failover, before it asks another node."""
ATTEMPT_MS_MAX = 2_000
"""One attempt at a request that any node can answer; then another node is asked."""

RETRYABLE = (Unavailable, Uncertain, NotLeader, Superseded, Overloaded)
"""Another node, or the same one later, may answer otherwise."""


class Requests:
    """Those of one group. All of these may safely be repeated."""

    def __init__(self, network: Network, leader: Leader, group: str) -> None:
        self.network = network
        self.leader = leader
        self.group = group
        self.timing = network.timing
        self.last_overload: Overloaded | None = None

    async def prepare_retry(self, error: QuorateError, connection: Connection | None, attempt: int, deadline_ms: int) -> None:
        """Get ready for another attempt, or raise `error` if no other attempt can cure it or the time is over."""
        match error:
            case DeadlinePassed():
                raise error
            case NotSent() | ConnectionLost():
                pass  # the leader is looked for already
            case NotLeader() | Superseded() | Unavailable() | Uncertain():
                if connection is not None:
                    self.leader.refused(connection, error)
            case Overloaded(is_over_quota=False):
                self.last_overload = error
                attempt += IMMEDIATE_RETRIES
            case ChangeRefused() if error.retry_after is not None:
                attempt += IMMEDIATE_RETRIES  # another change is in flight, or the leader is new
            case _:
                raise error
        left_ms = deadline_ms - self.timing.now_ms()
        if attempt >= IMMEDIATE_RETRIES and left_ms > 0:
            pause = backoff_ms(attempt - IMMEDIATE_RETRIES, self.network.rng)
            await sleep(self.timing, min(pause, left_ms))
        if self.timing.now_ms() >= deadline_ms:
            raise error

    async def to_leader(self, method: str, params: tuple[object, ...], deadline_ms: int) -> object:
        """Ask the leader, whoever that is by then, until the deadline. For requests that may be carried out twice."""
        attempt, is_uncertain = 0, False
        while True:
            connection: Connection | None = None
            try:
                connection = self.leader.connection or await self.leader.wait(deadline_ms)
                return await self.send(connection, method, params, deadline_ms)
            except QuorateError as error:
                is_uncertain = is_uncertain or not error.definite
                try:
                    await self.prepare_retry(error, connection, attempt, deadline_ms)
                except (Forbidden, Overloaded):  # These refuse only this attempt: the right or the space may have been lost since.
                    if is_uncertain:
                        raise Uncertain(f"{method} may have been carried out before this: {error.message}") from None
                    raise
            attempt += 1

    async def to_leader_once(self, method: str, params: tuple[object, ...], deadline_ms: int, *, first: str) -> object:
        """Ask the leader; repeated only while it is certain that nothing happened. `first`: what an Uncertain tells to do before that."""
        attempt = 0
        while True:
            connection: Connection | None = None
            try:
                connection = await self.leader.wait(deadline_ms)
                return await self.send(connection, method, params, deadline_ms)
            except Uncertain as error:
                why = "no reply in time" if isinstance(error, DeadlinePassed) else error.message
                raise Uncertain(f"{method} may have been carried out: {why}; {first} before asking again") from None
            except QuorateError as error:
                await self.prepare_retry(error, connection, attempt, deadline_ms)
            attempt += 1

    async def query(self, consistency: Consistency, query: bytes, deadline_ms: int, *, spread: bool) -> bytes:
        """Read, from the leader or from any node as the consistency allows. Unavailable at the deadline."""
        attempt = 0
        params = (self.group, int(consistency), query)
        while True:
            connection: Connection | None = None
            try:
                if consistency is Consistency.LEADER:
                    connection = await self.leader.wait(deadline_ms)
                    reply = await self.send(connection, "query", params, deadline_ms)
                else:
                    connection = await self._reader(deadline_ms, spread=spread or consistency is Consistency.LOCAL)
                    reply = await self.send(connection, "query", params, min(deadline_ms, self.timing.now_ms() + ATTEMPT_MS_MAX))
                if type(reply) is bytes:
                    return reply
                raise Unavailable(f"the reply to a query is bytes, not {reply!r:.100}")
            except QuorateError as error:
                if isinstance(error, DeadlinePassed) and self.timing.now_ms() < deadline_ms:
                    error = Unavailable("a node was too slow")
                if connection is not None and isinstance(error, Unavailable):
                    self.network.avoid(connection)
                try:
                    await self.prepare_retry(error, connection, attempt, deadline_ms)
                except (Uncertain, NotSent):
                    raise self.no_answer() from None
            attempt += 1

    async def send(self, connection: Connection, method: str, params: tuple[object, ...], deadline_ms: int) -> object:
        """One attempt on one connection, once that has room for another request."""
        if not self.network.is_sweeping:
            self.network.begin_sweeping()
        if connection.is_full:
            await connection.room(deadline_ms)
        return await connection.call(method, params, deadline_ms)

    def no_answer(self) -> QuorateError:
        return Unavailable(f"no answer in time: {self.network.describe()}")

    async def _reader(self, deadline_ms: int, *, spread: bool) -> Connection:
        """The connection for a read that any node can answer."""
        if spread:
            return await self.leader.any_node(deadline_ms)
        if self.leader.connection is not None:
            return self.leader.connection
        try:
            return await self.leader.wait(min(deadline_ms, self.timing.now_ms() + LEADER_WAIT_MS))
        except Unavailable:
            connection = self.network.any_connection()
            if connection is None:
                raise
            return connection
