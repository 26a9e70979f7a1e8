"""Client sessions, which let the nodes apply each write only once, no matter how often the client sends it.

A session is opened before the first write, kept alive while it is idle, and replaced when it expires. Concurrent callers share one request
to open the session. That request carries a nonce, so it is safe to retry.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from random import Random, SystemRandom

from quorate.clock import sleep
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.scheduling import Waiters
from quorate.cluster.client.sequences import NoSession, Session
from quorate.errors import Overloaded, QuorateError, Unavailable, Uncertain, recreated
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.protocols.shared.sessions import TOUCH, Status, close, open_session, opened, touch

OPEN_MS_MAX = 5_000
"""The minimum timeout of an attempt to open a session. If the attempt times out, a caller whose own deadline has not passed starts another
attempt.
"""
REFRESHES_PER_TTL = 3
"""The number of times that an idle session is refreshed per TTL. Refreshing several times lets the session survive a failed refresh."""
IDLE_RESULT_BYTES_MAX = 4_096
"""An idle session that has received more than this is closed instead of refreshed, which frees its last results on the nodes."""
SEQUENCE_MAX = 1 << 62
"""The sequence number after which a session is replaced, long before it could overflow. It takes two billion batches to reach it."""


def nonce() -> bytes:
    """Returns a nonce that identifies a request to open a session, so that retries are recognized. The nonce comes from the operating
    system, so forked processes get different values.
    """
    return os.urandom(NONCE_BYTES)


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
