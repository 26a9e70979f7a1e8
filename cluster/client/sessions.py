"""The client's session: it lets the nodes apply each write once, however often the client sends it.

It is opened before the first write, kept alive while idle, and replaced when it has ended. Callers that need a session at the
same time wait for one opening. An opening may be repeated: it is named by a nonce.

The rule: a sequence names one write for good. It counts as answered once its caller has an outcome, whatever that is: after
`Uncertain`, or a cancelled call, the low-water mark may pass it. The write may then still take effect, but only until a write
whose mark has passed it is applied: a copy that comes after is refused as stale. The mark waits for every earlier write that is
still in flight; until then an uncertain write may take effect even after a later one was acknowledged.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress

from quorate.clock import sleep
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.scheduling import Waiters
from quorate.errors import Overloaded, QuorateError, Unavailable, Uncertain
from quorate.protocols.shared.sessions import NONCE_BYTES, RESULTS_MAX, Status, close, in_session, open_session, opened, plain, touch

OPEN_MS_MAX = 5_000
"""One opening; callers with a later deadline start another."""
TOUCHES_PER_TTL = 3
"""An idle session is touched so often within its TTL: two may fail."""
WINDOW = RESULTS_MAX - 256
"""Sequences between the mark and the newest: the nodes keep a result for each."""


class Session:
    """One open session. `begin` a write, make its `envelope` for each attempt, `end` it once."""

    is_exactly_once = True

    def __init__(self, id: int, ttl_ms: int) -> None:
        self.id = id
        self.ttl_ms = ttl_ms
        self.low_water = 0
        self.sequence = 0
        self._answered: set[int] = set()
        """Sequences above the mark that are answered."""

    def __repr__(self) -> str:
        return f"<Session {self.id} sequence={self.sequence} low_water={self.low_water}>"

    @property
    def is_full(self) -> bool:
        return self.sequence - self.low_water >= WINDOW

    @property
    def in_flight(self) -> int:
        return self.sequence - self.low_water - len(self._answered)

    def begin(self) -> int:
        self.sequence += 1
        return self.sequence

    def envelope(self, sequence: int, command: bytes) -> bytes:
        return in_session(self.id, sequence, self.low_water, command)

    def end(self, sequence: int) -> None:
        """This write has its outcome. The mark rises over all that are answered without a gap."""
        answered = self._answered
        if sequence != self.low_water + 1:
            answered.add(sequence)
            return
        while sequence + 1 in answered:
            sequence += 1
            answered.remove(sequence)
        self.low_water = sequence


class NoSession:
    """Writes outside any session: an uncertain one cannot be repeated."""

    is_exactly_once = False
    is_full = False
    in_flight = 0

    def begin(self) -> int:
        return 0

    def envelope(self, sequence: int, command: bytes) -> bytes:
        return plain(command)

    def end(self, sequence: int) -> None:
        pass


def nonce() -> bytes:
    """Names an attempt to open a session, over all its repetitions. From the system: forked processes must draw different ones."""
    return secrets.token_bytes(NONCE_BYTES)


class SessionKeeper:
    """`current` is the session to write under, if there is one: the caller on the hot path looks at it itself."""

    def __init__(self, requests: Requests, *, exactly_once: bool, ttl_ms: int, make_nonce: Callable[[], bytes] = nonce) -> None:
        self.current: Session | NoSession | None = None if exactly_once else NoSession()
        self._requests = requests
        self._network = requests.network
        self._ttl_ms = ttl_ms
        self._make_nonce = make_nonce
        self._waiters: Waiters[None] = Waiters("a session")
        self._opening = False
        requests.network.on_sweep.append(lambda now_ms: self._waiters.sweep(now_ms, self._late))

    async def wait(self, deadline_ms: int) -> Session | NoSession:
        """The session, opened first if there is none."""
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
        """The nodes no longer know this one: the next write opens another."""
        if session is self.current:
            self.current = None

    async def close(self, deadline_ms: int) -> None:
        """Tell the nodes that the session is no longer needed, if the deadline allows; else it expires."""
        session, self.current = self.current, None
        if isinstance(session, Session) and self._requests.timing.now_ms() < deadline_ms:
            with suppress(QuorateError):
                await self._propose(close(session.id), deadline_ms)
        self._waiters.fail(self._network.closed)

    async def _open(self, deadline_ms: int) -> None:
        deadline_ms = max(deadline_ms, self._requests.timing.now_ms() + OPEN_MS_MAX)
        try:
            reply = await self._propose(open_session(self._make_nonce(), self._ttl_ms), deadline_ms)
            if not reply or reply[0] != Status.OPENED:
                raise Overloaded("the cluster holds as many sessions as it may: close clients that are not needed")
        except QuorateError as error:
            failure = self._late() if isinstance(error, Uncertain) else error
            self._waiters.fail(lambda: type(failure)(failure.message, **failure.details))
            return
        finally:
            self._opening = False
        session = self.current = Session(*opened(reply))
        self._waiters.resolve(None)
        self._network.tasks.start(self._keep(session))

    async def _keep(self, session: Session) -> None:
        """Touch the session while nothing is written under it."""
        interval_ms = max(1, session.ttl_ms // TOUCHES_PER_TTL)
        written = session.sequence
        while self.current is session:
            await sleep(self._requests.timing, interval_ms)
            idle, written = session.sequence == written, session.sequence
            if self.current is not session or not idle:
                continue
            try:
                reply = await self._propose(touch(session.id), self._requests.timing.now_ms() + interval_ms)
            except QuorateError:
                continue  # the next write finds out whether the session has ended
            if reply and reply[0] == Status.EXPIRED:
                self.expired(session)

    async def _propose(self, envelope: bytes, deadline_ms: int) -> bytes:
        reply = await self._requests.to_leader("propose", (self._requests.group, envelope), deadline_ms)
        return reply if type(reply) is bytes else b""

    def _late(self) -> QuorateError:
        # Definite: the caller's own write was never sent.
        if self._requests.leader.connection is None:
            return self._requests.leader.no_leader()
        return Unavailable(f"no session could be opened in time: {self._network.describe()}")
