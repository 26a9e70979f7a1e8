"""The retry policy for requests to the leader or to any node.

A request is retried only if another attempt could succeed, and never after its deadline. Retries back off if the node could be overloaded.

No coroutine awaits inside an `except` block. If it were compiled, the exception would become the current exception of the whole thread.
"""

from contextlib import suppress
from typing import Final

from quorate.clock import sleep
from quorate.cluster.client.attempts import ConnectionLost, DeadlinePassed, NotSent
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.leader import Leader
from quorate.cluster.client.network import Network
from quorate.cluster.client.scheduling import backoff_ms
from quorate.cluster.replicated_log import Consistency
from quorate.errors import BadRequest, ChangeRefused, Forbidden, NotLeader, Overloaded, QuorateError, Superseded, Unavailable, Uncertain

IMMEDIATE_RETRIES: Final = 2
"""The number of retries without backoff. A redirect or a lost connection should not add a delay."""
LEADER_WAIT_MS: Final = 300
"""How long the client waits for the leader before it sends a read to another node. This applies only to reads that any node can serve. The
value is about the duration of a failover.
"""
ATTEMPT_MS_MAX: Final = 2_000
"""The timeout of each attempt when a request can be served by any node. After a timeout, the next attempt goes to another node."""

RETRYABLE: Final = (Unavailable, Uncertain, NotLeader, Superseded, Overloaded)
"""The errors after which a retry might succeed, either on another node or on the same node at a later time."""


class Requests:
    """Sends and retries the requests for one group."""

    def __init__(self, network: Network, leader: Leader, group: str) -> None:
        self.network = network
        self.leader = leader
        self.group = group
        self.timing = network.timing
        self.last_overload: Overloaded | None = None

    async def prepare_retry(self, error: QuorateError, connection: Connection | None, attempt: int, deadline_ms: int) -> None:
        """Prepares for another attempt. Raises `error` if it is not retryable or the deadline has passed."""
        match error:
            case DeadlinePassed():
                raise error
            case NotSent() | ConnectionLost():
                pass  # The leader search is already running.
            case NotLeader() | Superseded() | Unavailable() | Uncertain():
                if connection is not None:
                    self.leader.refused(connection, error)
            case Overloaded(is_over_quota=False):
                self.last_overload = error
                attempt += IMMEDIATE_RETRIES
            case ChangeRefused() if error.retry_after is not None:
                attempt += IMMEDIATE_RETRIES  # Another change is in progress, or the leader was just elected.
            case _:
                raise error
        left_ms = deadline_ms - self.timing.now_ms()
        if attempt >= IMMEDIATE_RETRIES and left_ms > 0:
            pause = backoff_ms(attempt - IMMEDIATE_RETRIES, self.network.rng)
            await sleep(self.timing, min(pause, left_ms))
        if self.timing.now_ms() >= deadline_ms or self.network.is_known_down():
            raise error

    async def to_leader(
        self, method: str, params: tuple[object, ...], deadline_ms: int, *, is_urgent: bool = False, may_write: bool = False
    ) -> object:
        """Sends an idempotent request to the current leader, and retries until the deadline. An urgent one passes the client's backlog.

        With `may_write`, an outage is reported as Uncertain if any attempt might have been executed.
        """
        attempt, is_uncertain = 0, False
        while True:
            connection: Connection | None = None
            failure: QuorateError | None = None  # The previous one refers to this frame.
            try:
                connection = self.leader.connection or await self.leader.wait(deadline_ms)
                if is_urgent and connection.is_congested:
                    with suppress(QuorateError):  # Behind a load balancer, the spare connection can lead to another node.
                        if spare := await self.network.spare_for(connection, (self.timing.now_ms() + deadline_ms) // 2):
                            return await self.send(spare, method, params, deadline_ms)
                return await self.send(connection, method, params, deadline_ms)
            except QuorateError as error:
                failure, is_uncertain = error, is_uncertain or not error.definite
            try:
                await self.prepare_retry(failure, connection, attempt, deadline_ms)
            # These errors describe only the latest attempt. An earlier attempt might have succeeded before the permission was revoked, the
            # storage filled up or the leader was lost.
            except Forbidden, Overloaded, Unavailable, NotLeader, Superseded:
                if is_uncertain and (may_write or isinstance(failure, Forbidden | Overloaded)):
                    raise Uncertain(f"{method} may have been executed before this error occurred: {failure.message}") from None
                raise
            attempt += 1

    async def to_leader_once(self, method: str, params: tuple[object, ...], deadline_ms: int, *, advice: str) -> object:
        """Sends a request to the leader, and retries only if the previous attempt definitely had no effect.

        `advice` is included in an Uncertain error and tells the user what to do before retrying.
        """
        attempt = 0
        while True:
            connection: Connection | None = None
            try:
                connection = await self.leader.wait(deadline_ms)
                return await self.send(connection, method, params, deadline_ms)
            except Uncertain as error:
                reason = "the request timed out" if isinstance(error, DeadlinePassed) else error.message
                raise Uncertain(f"{method} may have been executed: {reason}; {advice} before retrying") from None
            except QuorateError as error:
                retry = self.prepare_retry(error, connection, attempt, deadline_ms)
            await retry
            attempt += 1

    async def query(self, consistency: Consistency, query: bytes, deadline_ms: int, *, spread: bool) -> bytes:
        """Sends a query to the leader, or to any node if the consistency level allows it. Raises Unavailable at the deadline."""
        if type(consistency) is not Consistency:
            raise BadRequest(f"consistency must be a member of quorate.Consistency, got {consistency!r:.40}")
        attempt = timeout_count = 0
        params = (self.group, int(consistency), query)
        while True:
            connection: Connection | None = None
            try:
                if consistency is Consistency.LEADER:
                    connection = await self.leader.wait(deadline_ms)
                    reply = await self.send(connection, "query", params, deadline_ms)
                else:
                    connection = await self._reader(deadline_ms, spread=spread or consistency is Consistency.LOCAL)
                    attempt_ms = deadline_ms
                    # A repeated query adds to the load of a slow node, so the limit doubles whenever all nodes have exceeded it.
                    if (node_count := len(self.network.endpoints)) > 1:
                        attempt_ms = min(deadline_ms, self.timing.now_ms() + (ATTEMPT_MS_MAX << timeout_count // node_count))
                    arriving = None
                    try:
                        reply = await self.send(connection, "query", params, attempt_ms)
                    except DeadlinePassed as late:
                        arriving = self.await_arriving(connection, late, deadline_ms)
                    if arriving is not None:
                        reply = await arriving
                if type(reply) is bytes:
                    return reply
                raise Unavailable(f"the response to a query must be bytes, got {reply!r:.100}")
            except QuorateError as error:
                if isinstance(error, DeadlinePassed) and self.timing.now_ms() < deadline_ms:
                    error = Unavailable("a node did not respond in time")
                    timeout_count += 1
                if connection is not None and (isinstance(error, Unavailable) or (isinstance(error, NotLeader) and not error.leader)):
                    self.network.avoid(connection)
                retry = self.prepare_retry(error, connection, attempt, deadline_ms)
            try:
                await retry
            except Uncertain, NotSent:
                raise self.timeout_error() from None
            attempt += 1

    async def send(self, connection: Connection, method: str, params: tuple[object, ...], deadline_ms: int) -> object:
        """Makes one attempt on one connection, after waiting until the connection has capacity."""
        if not self.network.is_sweeping:
            self.network.begin_sweeping()
        if connection.is_full:
            await connection.wait_for_capacity(deadline_ms)
        return await connection.call(method, params, deadline_ms)

    async def await_arriving(self, connection: Connection, error: DeadlinePassed, deadline_ms: int) -> object:
        """Keeps waiting for a request whose attempt has timed out, for as long as responses are arriving. Another attempt would only
        compete with them for the link.
        """
        while connection.is_open and connection.is_receiving and (now_ms := self.timing.now_ms()) < deadline_ms:
            with suppress(DeadlinePassed):
                return await connection.await_again(error.request_id, min(deadline_ms, now_ms + ATTEMPT_MS_MAX))
        raise error

    def timeout_error(self) -> QuorateError:
        return Unavailable(f"the request timed out: {self.network.describe()}")

    async def _reader(self, deadline_ms: int, *, spread: bool) -> Connection:
        """Returns the connection to use for a read that any node can serve."""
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
