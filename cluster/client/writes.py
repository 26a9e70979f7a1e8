"""Writes, with a fast path for the first attempt and retries that apply each write only once.

Every attempt of a write carries the same session ID and sequence number, so the write can be retried after an unknown outcome. The final
error is definite only if no earlier attempt had an unknown outcome. First attempts are sent in batches, and each retry is sent on its own.
"""

from quorate.backoff import Backoff
from quorate.clock import sleep
from quorate.cluster.client.attempts import DeadlinePassed
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.sequences import NoSession, Session
from quorate.cluster.client.sessions import SessionKeeper
from quorate.cluster.kv_api.codes import LOCKED
from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.cluster.wire.batches import BATCHED_BYTES_MAX
from quorate.cluster.wire.dispatch import CLIENT_FRAME_MAX
from quorate.cluster.wire.request_limits import too_large
from quorate.errors import BadRequest, Overloaded, QuorateError, SessionExpired, Unavailable, Uncertain
from quorate.protocols.shared.sessions import Status

LOCKED_BACKOFF_MS = Backoff(2, 50)
"""The upper bounds of the delays between retries of a write to a locked key. Each delay is random, so that clients that write the same key
do not retry at the same time.
"""


class _ResultEvicted(Uncertain):
    """The write was applied, but no retry can return its result."""


class Writes:
    """Proposes commands to the leader within the client's session."""

    def __init__(self, requests: Requests, sessions: SessionKeeper) -> None:
        self._requests = requests
        self._sessions = sessions
        self.rng = sessions.rng
        self._leader = requests.leader
        self._network = requests.network
        self._group = requests.group
        self._now_ms = requests.timing.now_ms

    async def propose(self, command: bytes, deadline_ms: int) -> bytes:
        """Applies a command once and returns the state machine's result. An error's `definite` attribute is false if the command may have
        been applied.
        """
        if len(command) > CLIENT_FRAME_MAX:  # A command that fits in a frame but exceeds COMMAND_BYTES_MAX is rejected by the node.
            raise too_large(f"a command of {len(command)} bytes", COMMAND_BYTES_MAX)
        session = self._sessions.current
        connection = self._leader.connection
        if session is None or session.is_full or connection is None or connection.is_full:
            return await _Write(self, self._requests, command, deadline_ms).run()
        if not self._network.is_sweeping:
            self._network.begin_sweeping()
        if type(session) is Session and not connection.has_open_batch(session):
            session.skip()
        sequence = session.begin()
        try:
            if type(session) is Session and len(command) <= BATCHED_BYTES_MAX:
                reply = await connection.write(self._group, session, sequence, command, deadline_ms)
            else:
                reply = await connection.call("propose", (self._group, session.envelope(sequence, command)), deadline_ms)
        except QuorateError as error:
            write = _Write(self, self._requests, command, deadline_ms)
            resumed = write.resume(error, connection)
        except BaseException:
            session.end(sequence, may_apply_later=True)  # The caller was cancelled, so the write will not be retried.
            raise
        else:
            if type(reply) is bytes and reply and not reply[0]:
                session.end(sequence)
                session.result_bytes += len(reply)
                return reply[1:]
            write = _Write(self, self._requests, command, deadline_ms)
            resumed = write.resume(write.refusal(reply), connection)
        write.session, write.sequence = session, sequence
        return await resumed

    async def write_keys(self, command: bytes, deadline_ms: int) -> bytes:
        """Proposes a key-value command, and retries it for as long as a distributed transaction has locked one of its keys.

        Such a lock usually lasts milliseconds. If the key is still locked at the deadline, the last result is returned.
        """
        result, pause_ms = await self.propose(command, deadline_ms), LOCKED_BACKOFF_MS.first
        while result[1] == LOCKED and self._now_ms() + pause_ms < deadline_ms:
            await sleep(self._requests.timing, self._network.rng.randint(1, pause_ms))
            pause_ms = LOCKED_BACKOFF_MS.after(pause_ms)
            result = await self.propose(command, deadline_ms)
        return result

    async def session(self, deadline_ms: int) -> Session | NoSession:
        return await self._sessions.wait_for_room(deadline_ms)

    def expired(self, session: Session | NoSession) -> None:
        self._sessions.expired(session)


class _Write:
    """A write that could not be completed on the fast path. It tracks its attempts and whether any of them had an unknown outcome."""

    __slots__ = ("attempt", "command", "deadline_ms", "is_uncertain", "requests", "sequence", "session", "writes")

    def __init__(self, writes: Writes, requests: Requests, command: bytes, deadline_ms: int) -> None:
        self.writes = writes
        self.requests = requests
        self.command = command
        self.deadline_ms = deadline_ms
        self.session: Session | NoSession | None = None
        self.sequence = 0
        self.attempt = 0
        self.is_uncertain = False

    async def resume(self, error: QuorateError, connection: Connection) -> bytes:
        """Continues the write after its first attempt has failed."""
        try:
            await self._recover(error, connection)
            return await self._attempts()
        finally:
            self._end()

    async def run(self) -> bytes:
        try:
            return await self._attempts()
        finally:
            self._end()

    def refusal(self, reply: object) -> QuorateError:
        """Returns the error to raise when the response to a write carries a rejection instead of a result."""
        status = reply[0] if type(reply) is bytes and reply else -1
        match status:
            case Status.EXPIRED:
                return SessionExpired("this client's session has expired; the write may have been applied before the expiry")
            case Status.STALE:
                return SessionExpired(
                    "the cluster has evicted this session's results, or a copy of this process, such as a restored snapshot, has taken "
                    "over its session; the write may have been applied"
                )
            case Status.EVICTED:
                return _ResultEvicted("the request was executed, but its response was lost and the cluster has evicted its large result")
            case Status.FULL:
                return Overloaded("the cluster has reached its limit of stored results for this session")
            case Status.MALFORMED:
                return BadRequest("the node cannot parse the session header of this client's write")
            case _:
                return Uncertain(f"unexpected response to a write: {reply!r:.100}")

    async def _attempts(self) -> bytes:
        while True:
            connection: Connection | None = None
            try:
                if self.session is None:
                    self.session = await self.writes.session(self.deadline_ms)
                    self.session.skip()
                    self.sequence = self.session.begin()
                connection = await self.requests.leader.wait(self.deadline_ms)
                envelope = self.session.envelope(self.sequence, self.command)
                reply = await self.requests.send(connection, "propose", (self.requests.group, envelope), self.deadline_ms)
                if type(reply) is bytes and reply and not reply[0]:
                    self.session.result_bytes += len(reply)
                    self.is_uncertain = False
                    return reply[1:]
                raise self.refusal(reply)
            except QuorateError as error:
                recovery = self._recover(error, connection)
            except BaseException:
                self.is_uncertain |= connection is not None
                raise
            await recovery

    async def _recover(self, error: QuorateError, connection: Connection | None) -> None:
        """Prepares for another attempt, or raises the error that the caller should see."""
        if isinstance(error, _ResultEvicted):
            raise Uncertain(error.message) from None
        if isinstance(error, SessionExpired) and self.session is not None:
            self.writes.expired(self.session)
            if self.is_uncertain:
                raise error from None
            # The only attempt that could have reached the log was rejected, so it is safe to retry in a new session.
            self._end()
            return
        if isinstance(error, Uncertain):
            self.is_uncertain = True
            if self.session is not None and not self.session.is_exactly_once:
                raise self._uncertain(error) from None
        try:
            await self.requests.prepare_retry(error, connection, self.attempt, self.deadline_ms)
        except QuorateError as last:
            raise self._outcome(last) from None
        self.attempt += 1

    def _outcome(self, error: QuorateError) -> QuorateError:
        """Returns the error to report after the last attempt."""
        if self.is_uncertain:
            return self._uncertain(error)
        if isinstance(error, Unavailable) and type(error) is not Unavailable:
            return self.requests.timeout_error()
        return error

    def _uncertain(self, error: QuorateError) -> QuorateError:
        reason = "the request timed out" if isinstance(error, DeadlinePassed) else error.message
        nodes = self.requests.network.describe()
        if nodes.partition(";")[0] not in reason:  # An error of the leader search already describes the nodes.
            reason += f"; {nodes}"
        return Uncertain(f"the write may have been applied or may still be applied: {reason}")

    def _end(self) -> None:
        if self.session is not None:
            self.session.end(self.sequence, may_apply_later=self.is_uncertain)
            self.session = None
