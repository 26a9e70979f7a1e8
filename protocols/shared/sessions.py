"""Client sessions: a state machine that wraps another one and applies each command once, however often it is proposed.

A command is identified by (session, sequence) and is applied when its first copy commits. Every later copy receives the result of the
first, for as long as the client may still retry. Each request carries the client's low-water mark. This is the sequence number up to which
the client has received all results, so the state machine can drop those results. Many requests may be in flight, and they may arrive in any
order. A copy is rejected, and not applied, if its sequence number is at or below the low-water mark or if its session has ended. This
follows Ongaro's thesis, section 6.3, but keeps all unacknowledged results instead of only the last one.

Idle and crashed clients acknowledge nothing, so results are evicted when they take too much memory. A retry then learns that its result is
gone, and is not applied again. The sizes of results can differ between replicas, so they decide only which payloads are dropped, and never
whether a command is applied. Logs that predate eviction refuse new commands instead.

A session is identified by the index of the log entry that opened it, and only another log entry can end it. Either the client closes the
session, or the leader expires it after `ttl_ms` without a command. The request to expire a session contains the index of the session's last
entry, and has no effect if the session has been used since. Only the leader times sessions, so a refresh usually needs no entry.

Each request is encoded as a little-endian struct that consists of a type byte, fixed fields, and then the command. A result is a Status
byte followed by a payload.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from enum import IntEnum
from struct import Struct
from typing import Any, Final, cast

from mypy_extensions import mypyc_attr

from quorate.protocols.core import Entry, StateMachine
from quorate.protocols.core.machine import ExtendedMachine, MachineHooks, hooks_of
from quorate.protocols.shared.session_table import (
    NONCE_BYTES,
    RESULT_OVERHEAD,
    SMALL_BYTES_MAX,
    ChunkReader,
    Session,
    StoredBatch,
    decode_table,
    encode_row,
    encode_table,
    with_batches,
)
from quorate.steps import Steps, finished, is_steps

SESSIONS_MAX: Final = 10_000
"""The maximum number of sessions. A limit is needed because snapshots contain all sessions and the leader scans them all. A client process
needs only one session.
"""

CROWDED_COUNT: Final = SESSIONS_MAX * 9 // 10
CROWDED_TTL_MS: Final = 5000
"""Above this number of sessions, or half of it for one user, idle ones expire after this time, which is a client's default timeout.
Processes that exit without closing their sessions would otherwise keep all new clients from writing.
"""

RESULTS_MAX = 4_096
"""The maximum number of results kept per session.

The limit is higher than the number of requests that any client has in flight. It protects against a client that never acknowledges its
results.
"""

STORED_BATCHES_MAX = 128
"""The number of batches per session whose results are stored together, which bounds the cost of adding or dropping one."""

RESULT_BYTES_MAX = 64 * 1_048_576
"""The maximum total size of all stored results, including `RESULT_OVERHEAD` for each."""

SHARE_COUNT: Final = 16
SHARE_BYTES: Final = 2048
"""A session can always keep `SHARE_COUNT` results, and `SHARE_BYTES` of results that are larger than `SMALL_BYTES_MAX`. The shares of all
sessions fit in `RESULT_BYTES_MAX`.
"""

RESULT_COUNT_MAX = SESSIONS_MAX * SHARE_COUNT
"""The number of results in all sessions above which some are evicted. It also bounds the time that freezing takes."""

EVICTED_PART: Final = 64
"""An eviction aims to free this fraction (1/64) of a limit, so that the sessions are not scanned for every command."""

EVICTED_SESSIONS_MAX = 256
"""The number of sessions whose payloads one command can evict, which bounds its cost. Its own session makes up for the rest."""

EXPIRIES_PER_CALL: Final = 256
"""The maximum number of session expiries that the leader proposes at once. The others follow 100 ms later."""

TTL_MS_MIN: Final = 1_000
"""The minimum TTL of a session. A shorter TTL could not be enforced, because the leader checks for expired sessions only periodically."""

TTL_MS_MAX: Final = 24 * 3_600_000
"""The maximum TTL of a session, which is one day. A client that has been inactive for longer must open a new session."""

SCAN_INTERVAL_MS: Final = 1_000
"""The interval at which the leader checks all sessions for expiry. A session may therefore outlive its TTL slightly."""

RETRY_MS: Final = 5_000
"""How long the leader waits for a session to end after proposing its expiry. After this time, the proposal is presumed lost or outdated,
and the session is checked again.
"""

PLAIN: Final = 0
IN_SESSION: Final = 1
OPEN: Final = 2
TOUCH: Final = 3
CLOSE: Final = 4
EXPIRE: Final = 5

PREFIX_BYTES: Final = 8
"""The size of the start of a nonce by which sessions are counted. With access control, it identifies the user."""

_COMMAND: Final = Struct("<BQQQ")
COMMAND_OFFSET: Final = _COMMAND.size
"""The byte offset of the command within an encoded `IN_SESSION` request."""
_OPEN: Final = Struct(f"<B{NONCE_BYTES}sI")
_NAMED: Final = Struct("<BQ")
_EXPIRE: Final = Struct("<BQQ")
_OPENED: Final = Struct("<BQI")


ApplyAtOnce = Callable[[list[bytes]], list[bytes] | None]
"""A function that either applies all of the given commands and returns their results, or applies none and returns None. Each result must
be shorter than `SMALL_BYTES_MAX`.
"""


class Status(IntEnum):
    """The first byte of a result."""

    DONE = 0
    """The command was applied, either now or earlier. The payload is the result from the wrapped state machine."""
    OPENED = 1
    """The session is open. Use the function `opened` to decode the result."""
    EXPIRED = 2
    """The session does not exist. This copy of the command was not applied, but an earlier copy may have been."""
    STALE = 3
    """This copy was not applied, but an earlier one may have been. The results up to its sequence number were acknowledged or evicted."""
    FULL = 4
    """The command was not applied because there are too many sessions or stored results. A client frees results by acknowledging them."""
    MALFORMED = 5
    """The data is not a valid session request. Nothing was applied."""
    EVICTED = 6
    """The command was applied earlier, but its result is gone. A client that does not know this status reports an unknown outcome."""


_DONE, _EXPIRED, _STALE, _FULL, _MALFORMED, _EVICTED = (
    bytes((status,)) for status in (Status.DONE, Status.EXPIRED, Status.STALE, Status.FULL, Status.MALFORMED, Status.EVICTED)
)


def plain(command: bytes) -> bytes:
    """Encodes a command outside any session. It is applied every time it is committed."""
    return b"\0" + command


def in_session(session: int, sequence: int, low_water: int, command: bytes) -> bytes:
    """Encodes a command that is applied once.

    `sequence` starts at 1. `low_water` must be less than `sequence`, and the client must have received all results up to `low_water`.
    """
    return _COMMAND.pack(IN_SESSION, session, sequence, low_water) + command


def command_in(request: bytes) -> bytes:
    """Returns the command in a request from `plain` or `in_session`, and empty bytes for any other request."""
    return request[COMMAND_OFFSET if request[0] == IN_SESSION else 1 :] if request and request[0] <= IN_SESSION else b""


def open_session(nonce: bytes, ttl_ms: int) -> bytes:
    """Encodes a request to open a session. `nonce` consists of `NONCE_BYTES` random bytes and is the same in every retry. See `opened`."""
    assert len(nonce) == NONCE_BYTES, nonce
    return _OPEN.pack(OPEN, nonce, ttl_ms)


def touch(session: int) -> bytes:
    """Encodes a request that keeps an idle session alive. Every command in the session also keeps it alive."""
    return _NAMED.pack(TOUCH, session)


def close(session: int) -> bytes:
    """Encodes a request to close a session. Closing a session that has already ended is not an error."""
    return _NAMED.pack(CLOSE, session)


def expire(session: int, last_index: int) -> bytes:
    """Encodes a request to expire a session. The request has no effect if the session has been used since the entry at `last_index`. Only
    `StateMachine.due` proposes it.
    """
    return _EXPIRE.pack(EXPIRE, session, last_index)


def opened(result: bytes) -> tuple[int, int]:
    """Returns the session ID and the granted TTL in milliseconds from an `OPENED` result."""
    status, session, ttl_ms = _OPENED.unpack_from(result)
    assert status == Status.OPENED, status
    return session, ttl_ms


@mypyc_attr(allow_interpreted_subclasses=True)
class Sessions(ExtendedMachine):
    """A `StateMachine` that deduplicates the commands of client sessions and passes them to an inner machine. Queries pass through."""

    def __init__(self, inner: StateMachine) -> None:
        self.inner = inner
        self.inner_hooks = hooks_of(inner)
        self._apply, self._with_error_text = self.inner_hooks.start_command, self.inner_hooks.with_error_text
        self.evicts_results = False
        """True if the log's command version makes room for new results instead of refusing their commands."""
        self._adopt({}, 0)

    def _adopt(self, sessions: dict[int, Session], result_bytes: int) -> None:
        self._sessions = sessions
        self._by_nonce = {session.nonce: session.id for session in sessions.values()}
        self.prefix_counts = Counter(nonce[:PREFIX_BYTES] for nonce in self._by_nonce)
        self._bytes = result_bytes
        self._result_count = sum(session.result_count for session in sessions.values())
        self._idleness = _IdleTracker()

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[Session]:
        return iter(self._sessions.values())

    def get(self, id: int) -> Session | None:
        return self._sessions.get(id)

    def apply(self, entry: Entry) -> bytes:
        return finished(self.start_command(entry))

    def start_command(self, entry: Entry) -> bytes | Steps[bytes]:
        """Applies an entry and returns its result, or returns the remaining steps. Until they end, the machine can only be queried."""
        data = entry.data
        kind = data[0] if data else -1
        if kind == IN_SESSION and len(data) >= COMMAND_OFFSET:
            _, id, sequence, low_water = _COMMAND.unpack_from(data)
            if low_water >= sequence:
                return _MALFORMED
            session = self._sessions.get(id)
            if session is None:
                return _EXPIRED
            session.last_index = entry.index
            results = session.results
            if low_water > session.low_water:
                self._forget(session, low_water)
            elif sequence <= session.low_water:
                return _STALE
            if session.batches and sequence < session.batches[-1].sequences.stop:
                session.split_batches(sequence)
            known = results.get(sequence)
            if known is not None:
                return _DONE + self._with_error_text(known[1:]) if known.startswith(_DONE) else known
            if len(results) + session.batched_count >= RESULTS_MAX or (self._bytes > RESULT_BYTES_MAX and not self.evicts_results):
                return _FULL
            started = self._apply(Entry(entry.index, entry.term, entry.origin, entry.kind, data[COMMAND_OFFSET:]))
        elif kind == PLAIN:
            session, sequence, started = None, 0, self._apply(Entry(entry.index, entry.term, entry.origin, entry.kind, data[1:]))
        else:
            return self._apply_control(kind, entry)
        return (
            self._finish(session, sequence, started)
            if type(started) is not bytes and is_steps(started)
            else self._reply(session, sequence, started)
        )

    def _finish(self, session: Session | None, sequence: int, steps: Steps[bytes]) -> Steps[bytes]:
        return self._reply(session, sequence, (yield from steps))

    def _reply(self, session: Session | None, sequence: int, result: Any) -> bytes:
        reply: bytes = _DONE + result
        if session is not None:
            self._store(session, sequence, reply)
        return reply if (worded := self._with_error_text(result)) is result else _DONE + worded

    def apply_batch(
        self, entry: Entry, id: int, first_sequence: int, low_water: int, commands: list[bytes], apply_at_once: ApplyAtOnce
    ) -> Steps[list[bytes]]:
        """Applies commands with consecutive sequence numbers that share one log entry, and returns their results.

        The effect is that of calling `apply` for each command. `apply_at_once` is only a shortcut for commands that are all new.
        """
        session = self._sessions.get(id)
        if session is not None:
            if low_water > session.low_water:
                self._forget(session, low_water)
            results, sequences = session.results, range(first_sequence, first_sequence + len(commands))
            is_newest = first_sequence > (session.batches[-1].sequences[-1] if session.batches else session.low_water)
            is_new = is_newest and (not results or results.keys().isdisjoint(sequences))
            has_room = session.result_count + len(commands) <= RESULTS_MAX and self._has_room(len(commands))
            if is_new and has_room and (applied := apply_at_once(commands)) is not None:
                replies = [_DONE + result for result in applied]
                session.last_index = entry.index
                self._store_batch(session, sequences, replies)
                return replies
        requests = [in_session(id, sequence, low_water, command) for sequence, command in enumerate(commands, first_sequence)]
        return (yield from self._apply_each(entry, requests))

    def apply_merged(self, entry: Entry, requests: list[bytes], apply_at_once: ApplyAtOnce) -> Steps[list[bytes]]:
        """Does the same as `apply_batch` for requests from `in_session`. The shortcut needs a different session for each request."""
        new: dict[int, tuple[Session, int, int]] = {}
        for _, id, sequence, low_water in map(_COMMAND.unpack_from, requests if self._has_room(len(requests)) else ()):
            session = self._sessions.get(id)
            if session is None or sequence <= low_water or sequence <= session.low_water or sequence in session.results:
                break
            if session.batches and sequence < session.batches[-1].sequences.stop:
                break
            if len(session.results) + session.batched_count < RESULTS_MAX:
                new[id] = session, sequence, low_water
        if len(new) < len(requests) or (applied := apply_at_once([request[COMMAND_OFFSET:] for request in requests])) is None:
            return (yield from self._apply_each(entry, requests))
        replies = [_DONE + result for result in applied]
        for (session, sequence, low_water), reply in zip(new.values(), replies, strict=True):
            session.last_index = entry.index
            if low_water > session.low_water:
                self._forget(session, low_water)
            self._store(session, sequence, reply)
        return replies

    def _apply_each(self, entry: Entry, requests: list[bytes]) -> Steps[list[bytes]]:
        replies = []
        for request in requests:
            started = self.start_command(Entry(entry.index, entry.term, entry.origin, entry.kind, request))
            replies.append(started if isinstance(started, bytes) else (yield from started))
            yield
        return replies

    def query(self, query: bytes) -> bytes:
        return self.inner.query(query)

    def hooks(self) -> MachineHooks:
        return MachineHooks(start_command=self.start_command, start_query=self.inner_hooks.start_query)

    def _refresh_locally(self, request: bytes, term: int) -> bool:
        """Restarts a session's timer on the leader of `term`. Returns False if the request is no refresh, or must go through the log."""
        if len(request) != _NAMED.size or request[0] != TOUCH:
            return False
        session = self._sessions.get(_NAMED.unpack(request)[1])
        return session is not None and self._idleness.restart(session, term)

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        yield from self._idleness.overdue(self._sessions, self.prefix_counts, now_ms, term)
        yield from map(plain, map(bytes, self.inner.due(now_ms, term)))

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return self._freeze(lambda results: results)

    def freeze_comparable(self) -> Callable[[], Iterator[bytes]]:
        """Does the same as `freeze`, but replaces the stored results with empty ones.

        A result can quote an exception, whose text depends on the release and on the versions of Python and its libraries.
        """
        return self._freeze(lambda results: dict.fromkeys(results, b""))

    def _freeze(self, convert: Callable[[dict[int, bytes]], dict[int, bytes]]) -> Callable[[], Iterator[bytes]]:
        rows, results = list(map(encode_row, self)), [session.results.copy() for session in self]
        batches, encode_inner = [session.batches for session in self], self.inner.freeze()
        return lambda: _followed_by(encode_table(rows, map(convert, map(with_batches, results, batches))), encode_inner)

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        stream = ChunkReader(chunks)
        sessions: dict[int, Session] = {}
        kept = yield from decode_table(stream, sessions)
        steps = cast("Generator[None, None, Iterator[None] | None]", self.inner.restore(stream.rest()))
        freeing = yield from steps
        # The inner machine swapped its state in this same step, so its state and the sessions appear to change atomically.
        self._adopt(sessions, kept)
        return freeing or iter(())

    def forget_sessions(self) -> None:
        """Drops all sessions. Their clients will be notified that the sessions have expired."""
        self._adopt({}, 0)

    def _has_room(self, count: int) -> bool:
        """Returns True if `count` more small results reach no limit of all sessions together that makes a command fail."""
        return self._result_count + count <= RESULT_COUNT_MAX if self.evicts_results else self._bytes <= RESULT_BYTES_MAX // 2

    def _store_batch(self, session: Session, sequences: range, results: list[bytes]) -> None:
        """Stores the small results of a session's newest commands. `_has_room` must be true for them."""
        if len(session.batches) >= STORED_BATCHES_MAX:
            session.split_batches(session.batches[0].sequences.start)
        batch = StoredBatch(sequences, results, len(b"".join(results)) + RESULT_OVERHEAD * len(results))
        session.batches += (batch,)
        session.batched_count += len(results)
        self._result_count += len(results)
        self._bytes += batch.size_bytes
        if self._bytes > RESULT_BYTES_MAX and self.evicts_results:
            self._evict_payloads(session)

    def _store(self, session: Session, sequence: int, result: bytes) -> None:
        session.results[sequence] = result
        if (size := len(result)) > SMALL_BYTES_MAX:
            session.large_bytes += size
        self._result_count += 1
        self._bytes += size + RESULT_OVERHEAD
        if self._result_count > RESULT_COUNT_MAX and self.evicts_results:
            self._evict_sequences()
        if self._bytes > RESULT_BYTES_MAX and self.evicts_results:
            self._evict_payloads(session)

    def _evict_sequences(self) -> None:
        """Raises the low-water marks of the least recently used sessions that exceed their share."""
        target = self._result_count - RESULT_COUNT_MAX // EVICTED_PART
        for session in sorted((each for each in self if each.result_count > SHARE_COUNT), key=lambda each: each.last_index):
            self._forget(session, session.last_sequence)
            if self._result_count <= target:
                return

    def _evict_payloads(self, writer: Session) -> None:
        """Drops the largest results of the sessions that hold over a quarter of the limit, and then of the least recently used ones."""
        target, quarter = RESULT_BYTES_MAX - RESULT_BYTES_MAX // EVICTED_PART, RESULT_BYTES_MAX // 4
        holders = [each for each in self if each.large_bytes > SHARE_BYTES]
        holders.sort(key=lambda each: 0 if each.large_bytes > quarter else each.last_index)
        for session in (*holders[:EVICTED_SESSIONS_MAX], writer):
            results = session.results
            # Among results of about the same size, the oldest is the most likely to have been delivered.
            large = [(-len(result).bit_length(), sequence) for sequence, result in results.items() if len(result) > SMALL_BYTES_MAX]
            for _, sequence in sorted(large):
                if session.large_bytes <= SHARE_BYTES:
                    break
                size, results[sequence] = len(results[sequence]), _EVICTED
                session.large_bytes -= size
                self._bytes -= size - len(_EVICTED)
                if self._bytes <= target:
                    return

    def _forget(self, session: Session, low_water: int) -> None:
        """Drops the results up to `low_water`, and rejects their sequence numbers from now on."""
        results = session.results
        mark, session.low_water = session.low_water, low_water
        if session.batches:
            self._forget_batches(session)
        # If the low-water mark jumps far ahead, the cost must not be proportional to the distance.
        for sequence in range(mark + 1, low_water + 1) if low_water - mark <= len(results) else [*results]:
            if sequence <= low_water and (result := results.pop(sequence, None)):
                self._result_count -= 1
                self._bytes -= (size := len(result)) + RESULT_OVERHEAD
                if size > SMALL_BYTES_MAX:
                    session.large_bytes -= size

    def _forget_batches(self, session: Session) -> None:
        """Drops the batches below the session's low-water mark, and splits one that contains the mark."""
        while session.batches and (batch := session.batches[0]).sequences[-1] <= session.low_water:
            session.batches = session.batches[1:]
            session.batched_count -= len(batch.results)
            self._result_count -= len(batch.results)
            self._bytes -= batch.size_bytes
        session.split_batches(session.low_water)

    def _apply_control(self, kind: int, entry: Entry) -> bytes | Steps[bytes]:
        """Applies a request that opens, refreshes, closes or expires a session."""
        index, data = entry.index, entry.data
        if kind == OPEN and len(data) == _OPEN.size:
            _, nonce, ttl_ms = _OPEN.unpack(data)
            return self._open(index, nonce, max(TTL_MS_MIN, min(ttl_ms, TTL_MS_MAX)))
        if kind == TOUCH and len(data) == _NAMED.size:
            session = self._sessions.get(_NAMED.unpack(data)[1])
            if session is None:
                return _EXPIRED
            session.last_index = index
            return _DONE
        if kind == CLOSE and len(data) == _NAMED.size:
            self._end(_NAMED.unpack(data)[1])
            return _DONE
        if kind == EXPIRE and len(data) == _EXPIRE.size:
            _, id, last_index = _EXPIRE.unpack(data)
            session = self._sessions.get(id)
            if session is not None and session.last_index == last_index:
                self._end(id)
            return _DONE
        return _MALFORMED

    def _open(self, index: int, nonce: bytes, ttl_ms: int) -> bytes:
        id = self._by_nonce.get(nonce)
        if id is not None:
            session = self._sessions[id]
            session.last_index = index
            return _OPENED.pack(Status.OPENED, id, session.ttl_ms)
        if len(self._sessions) >= SESSIONS_MAX:
            return _FULL
        self._sessions[index] = Session(index, nonce, ttl_ms)
        self._by_nonce[nonce] = index
        self.prefix_counts[nonce[:PREFIX_BYTES]] += 1
        return _OPENED.pack(Status.OPENED, index, ttl_ms)

    def _end(self, id: int) -> None:
        session = self._sessions.pop(id, None)
        if session is not None:
            del self._by_nonce[session.nonce]
            self._forget(session, session.last_sequence)
            prefix = session.nonce[:PREFIX_BYTES]
            if count := self.prefix_counts.pop(prefix) - 1:
                self.prefix_counts[prefix] = count


def _followed_by(chunks: Iterable[bytes], encode_rest: Callable[[], Iterator[bytes]]) -> Iterator[bytes]:
    yield from chunks
    yield from encode_rest()


class _IdleTracker:
    """Tracks how long each session has been idle. This state is local to the serving leader, and it is reset in each term."""

    def __init__(self) -> None:
        self._term = -1
        self._scanned_ms = 0
        self._since: dict[int, tuple[int, int]] = {}
        """Maps each session to a pair: the index of the session's last log entry, and the time at which a scan first saw that index."""
        self._expiring: dict[int, int] = {}
        """The last index of each session whose expiry has been proposed. Only a later log entry can save such a session."""

    def restart(self, session: Session, term: int) -> bool:
        if term != self._term or self._expiring.get(session.id) == session.last_index:
            return False
        self._since.pop(session.id, None)
        return True

    def overdue(self, sessions: dict[int, Session], prefix_counts: Counter[bytes], now_ms: int, term: int) -> list[bytes]:
        if term != self._term:
            self._term, self._scanned_ms, self._since = term, now_ms - SCAN_INTERVAL_MS, {}
        if now_ms - self._scanned_ms < SCAN_INTERVAL_MS:
            return []
        before, self._since = self._since, {}
        self._expiring = {id: index for id, index in self._expiring.items() if id in sessions}
        found: list[bytes] = []
        for session in sessions.values():
            last_index, since_ms = before.get(session.id, (-1, now_ms))
            is_crowded = len(sessions) > CROWDED_COUNT or prefix_counts[session.nonce[:PREFIX_BYTES]] > CROWDED_COUNT // 2
            ttl_ms = min(session.ttl_ms, CROWDED_TTL_MS) if is_crowded else session.ttl_ms
            if last_index != session.last_index:
                since_ms = now_ms
            elif now_ms - since_ms >= ttl_ms and len(found) < EXPIRIES_PER_CALL:
                since_ms = now_ms - ttl_ms + RETRY_MS
                self._expiring[session.id] = session.last_index
                found.append(expire(session.id, session.last_index))
            self._since[session.id] = (session.last_index, since_ms)
        if len(found) < EXPIRIES_PER_CALL:
            self._scanned_ms = now_ms
        return found
