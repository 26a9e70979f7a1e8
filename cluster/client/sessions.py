"""Client sessions, which let the nodes apply each write only once, no matter how often the client sends it.

A session is opened before the first write, kept alive while it is idle, and replaced when it expires. Concurrent callers share one request
to open the session. That request carries a nonce, so it is safe to retry.

A sequence number permanently identifies one write. A write is complete once its caller has any outcome, including `Uncertain` or a
cancellation. The low-water mark is the sequence number up to which all writes are complete, and every write carries the current mark.

A write with an unknown outcome can still take effect, but only until the nodes apply a later write whose low-water mark has reached the
uncertain write's sequence number. After that, the nodes reject the uncertain write as stale. The low-water mark cannot advance past a write
that is still in flight. New writes therefore wait until the mark has reached the uncertain write. Otherwise, the deletion of an abandoned
lock key could overtake its creation, and the key would block the lock for as long as its process lives.

A snapshot of a virtual machine copies the session, and nothing notifies the copies. If they used the same sequence number, the nodes would
answer one copy's write with the other's result. Each batch therefore starts after a random gap. The nodes reject the copy that falls behind
as stale, and it opens a session of its own.
"""

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from random import Random, SystemRandom
from typing import Final

from quorate.clock import sleep
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.scheduling import Waiters
from quorate.errors import Overloaded, QuorateError, Unavailable, Uncertain, recreated
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.protocols.shared.sessions import RESULTS_MAX, TOUCH, Status, close, in_session, open_session, opened, plain, touch

OPEN_MS_MAX: Final = 5_000
"""The minimum timeout of an attempt to open a session. If the attempt times out, a caller whose own deadline has not passed starts another
attempt.
"""
REFRESHES_PER_TTL: Final = 3
"""The number of times that an idle session is refreshed per TTL. Refreshing several times lets the session survive a failed refresh."""
WINDOW = RESULTS_MAX - 256
"""The maximum number of writes above a session's low-water mark. The nodes store a result for each of them."""
IDLE_RESULT_BYTES_MAX: Final = 4_096
"""An idle session that has received more than this is closed instead of refreshed, which frees its last results on the nodes."""
GAP_BITS: Final = 32
"""The size of the random gap before a batch."""
SEQUENCE_MAX: Final = 1 << 62
"""The sequence number after which a session is replaced, long before it could overflow. It takes two billion batches to reach it."""


class Session:
    """An open client session. For each write, call `begin` once, then call `envelope` for every attempt to send the write, and finally call
    `end` once.
    """

    is_exactly_once = True

    def __init__(self, id: int, ttl_ms: int, rng: Random) -> None:
        self.id = id
        self.rng = rng
        self.ttl_ms = ttl_ms
        self.low_water = 0
        self.sequence = 0
        self.result_bytes = 0
        self._completed: set[int] = set()
        """The completed sequence numbers above the low-water mark."""
        self._gaps: dict[int, int] = {}
        """The lengths of the gaps above the low-water mark, by the sequence number that precedes each gap."""
        self._skipped_count = 0
        self.abandoned_sequence = 0
        self.on_room: Callable[[], None] | None = None
        """While writes are waiting for room, this is called whenever the low-water mark advances."""

    def __repr__(self) -> str:
        return f"<Session {self.id} sequence={self.sequence} low_water={self.low_water}>"

    @property
    def is_full(self) -> bool:
        return self.on_room is not None or not self.room_count

    @property
    def room_count(self) -> int:
        """The number of writes that can begin now."""
        return 0 if self.low_water < self.abandoned_sequence else WINDOW - (self.sequence - self.low_water - self._skipped_count)

    @property
    def in_flight(self) -> int:
        return self.sequence - self.low_water - self._skipped_count - len(self._completed)

    def skip(self) -> None:
        """Leaves a random number of sequence numbers unused. A call of `begin` must follow."""
        gap = self.rng.getrandbits(GAP_BITS)
        if self.low_water == self.sequence:
            self.low_water += gap
        else:
            self._gaps[self.sequence] = gap
            self._skipped_count += gap
        self.sequence += gap

    def begin(self) -> int:
        self.sequence += 1
        return self.sequence

    def envelope(self, sequence: int, command: bytes) -> bytes:
        return in_session(self.id, sequence, self.low_water, command)

    def end(self, sequence: int, *, may_apply_later: bool = False) -> None:
        """Marks a write as complete, and advances the low-water mark over all consecutive completed writes."""
        completed = self._completed
        if sequence != self.low_water + 1:
            completed.add(sequence)
            if may_apply_later:
                self.abandoned_sequence = max(self.abandoned_sequence, sequence)
            return
        while True:
            if sequence in self._gaps:
                gap = self._gaps.pop(sequence)
                self._skipped_count -= gap
                sequence += gap
            if sequence + 1 not in completed:
                break
            sequence += 1
            completed.remove(sequence)
        self.low_water = sequence
        if self.on_room is not None:
            self.on_room()


class NoSession:
    """A stand-in for Session that is used when `exactly_once` is false. Without a session, a write with an unknown outcome cannot be
    retried.
    """

    is_exactly_once = False
    is_full = False
    in_flight = 0
    result_bytes = 0

    def skip(self) -> None:
        pass

    def begin(self) -> int:
        return 0

    def envelope(self, sequence: int, command: bytes) -> bytes:
        return plain(command)

    def end(self, sequence: int, *, may_apply_later: bool = False) -> None:
        pass


def nonce() -> bytes:
    """Returns a nonce that identifies a request to open a session, so that retries are recognized. The nonce comes from the operating
    system, so forked processes get different values.
    """
    return secrets.token_bytes(NONCE_BYTES)


class SessionKeeper:
    """Opens and refreshes the client's session. `current` is the session for new writes, or None if no session is open. The hot path reads
    that attribute directly.
    """

    def __init__(self, requests: Requests, *, exactly_once: bool, ttl_ms: int, make_nonce: Callable[[], bytes] = nonce) -> None:
        self.current: Session | NoSession | None = None if exactly_once else NoSession()
        self._requests = requests
        self._network = requests.network
        self._ttl_ms = ttl_ms
        self._make_nonce = make_nonce
        is_simulated = make_nonce is not nonce and not isinstance(self._network.rng, SystemRandom)
        self.rng = Random(0) if is_simulated else SystemRandom()
        """The source of the numbers that tell copies of this process apart. In a simulation, each session's nonce seeds it."""
        self._waiters: Waiters[None] = Waiters("a session")
        self._opening = False
        requests.network.on_sweep.append(lambda now_ms: self._waiters.sweep(now_ms, self._timeout_error))
        self._queued: Waiters[None] = Waiters("earlier writes")
        self._admission: asyncio.Handle | None = None
        requests.network.on_sweep.append(self._sweep_queued)

    async def wait_for_room(self, deadline_ms: int) -> Session | NoSession:
        """Returns the current session once a write can begin in it."""
        session, has_queued = await self.wait(deadline_ms), False
        while isinstance(session, Session) and (not session.room_count if has_queued else session.is_full):
            if self._network.is_closed:
                raise self._network.closed()
            session.on_room = self._admit_soon
            self._network.begin_sweeping()
            await self._queued.add(deadline_ms)
            if self._requests.timing.now_ms() >= deadline_ms:  # A busy process sweeps late.
                raise self._unsent_error()
            session, has_queued = await self.wait(deadline_ms), True
        return session

    def _admit_soon(self) -> None:
        if self._admission is None and (loop := self._network.loop) is not None and not loop.is_closed():
            self._admission = loop.call_soon(self._admit)

    def _admit(self) -> None:
        """Wakes only the writes that fit, because thousands of futile wake-ups would leave no time for responses and lease renewals."""
        self._admission, session = None, self.current
        if self._network.is_closed or not isinstance(session, Session):
            self._queued.resolve(None)
        else:
            self._queued.resolve(None, session.room_count)
            session.on_room = self._admit_soon if self._queued else None

    def _sweep_queued(self, now_ms: int) -> bool:
        if self._queued:
            self._admit_soon()  # An admitted write may have been cancelled before it began.
        return self._queued.sweep(now_ms, self._unsent_error)

    def _unsent_error(self) -> QuorateError:
        if self._requests.leader.connection is None:
            return self._requests.leader.no_leader_error()
        if isinstance(self.current, Session) and self.current.low_water < self.current.abandoned_sequence:
            return self._requests.timeout_error()
        return Overloaded("timed out before the write could be sent: earlier writes from this client are still unfinished; retry later")

    async def wait(self, deadline_ms: int) -> Session | NoSession:
        """Returns the current session, opening one if necessary."""
        while self.current is None:
            if self._network.is_closed:
                raise self._network.closed()
            opened = self._waiters.add(deadline_ms)
            self._network.begin_sweeping()
            if not self._opening:
                self._opening = True
                self._network.tasks.start(self._open(deadline_ms))
            await opened
        return self.current

    def expired(self, session: Session | NoSession) -> None:
        """Discards a session that has expired on the cluster. The next write opens a new session."""
        if session is self.current:
            self.current = None

    async def close(self, deadline_ms: int) -> None:
        """Asks the cluster to close the session. If the deadline has already passed, no request is sent and the session is left
        to expire.
        """
        session, self.current = self.current, None
        if isinstance(session, Session) and self._requests.timing.now_ms() < deadline_ms:
            with suppress(QuorateError):
                await self._propose(close(session.id), deadline_ms)
        self._waiters.fail(self._network.closed)
        self._queued.fail(self._network.closed)

    async def _open(self, deadline_ms: int) -> None:
        deadline_ms = max(deadline_ms, self._requests.timing.now_ms() + OPEN_MS_MAX)
        try:
            self.rng.seed(chosen := self._make_nonce())
            reply = await self._propose(open_session(chosen, self._ttl_ms), deadline_ms)
            if not reply or reply[0] != Status.OPENED:
                raise Overloaded("the cluster has reached its limit of sessions: close clients that are no longer needed")
        except QuorateError as error:
            failure = self._timeout_error() if isinstance(error, Uncertain) else error
            self._waiters.fail(lambda: recreated(failure))
            return
        finally:
            self._opening = False
        session = self.current = Session(*opened(reply), self.rng)
        self._waiters.resolve(None)
        self._network.tasks.start(self._refresh_periodically(session))

    async def _refresh_periodically(self, session: Session) -> None:
        """Refreshes the session periodically. A refresh is skipped if the session was used for a write during the interval."""
        interval_ms = max(1, session.ttl_ms // REFRESHES_PER_TTL)
        written = session.sequence
        while self.current is session:
            await sleep(self._requests.timing, interval_ms)
            idle, written = session.sequence == written, session.sequence
            if written > SEQUENCE_MAX:
                self.expired(session)
            if self.current is not session or not idle:
                continue
            request = touch
            if session.result_bytes > IDLE_RESULT_BYTES_MAX and not session.in_flight:
                self.current, request = None, close
            try:
                reply = await self._propose(request(session.id), self._requests.timing.now_ms() + interval_ms)
            except QuorateError:
                continue  # The next write will detect an expired session.
            if reply and reply[0] == Status.EXPIRED:
                self.expired(session)

    async def _propose(self, envelope: bytes, deadline_ms: int) -> bytes:
        reply = await self._requests.to_leader("propose", (self._requests.group, envelope), deadline_ms, is_urgent=envelope[0] == TOUCH)
        return reply if type(reply) is bytes else b""

    def _timeout_error(self) -> QuorateError:
        # The error is definite, because the caller's write was never sent.
        if self._requests.leader.connection is None:
            return self._requests.leader.no_leader_error()
        return Unavailable(f"timed out opening a session: {self._network.describe()}")
