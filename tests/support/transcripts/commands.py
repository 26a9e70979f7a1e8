"""The transcript of a group's state machine that is given malformed queries, commands, session envelopes, batches and merged entries."""

from collections.abc import Callable, Iterator
from random import Random

from msgpack import packb

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.cluster.wire.batches import decode_batch, encode_batch, encode_merged
from quorate.errors import QuorateError
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared import sessions
from tests.support.etcd.fuzzing import damaged
from tests.support.transcripts.mutations import mutated, operation, put
from tests.support.transcripts.simulations import digest

STEP_COUNT = 2_000
SESSION_COUNT = 4


def _outcome(function: Callable[..., object], *arguments: object) -> object:
    """Returns the result or the ordinary error. Any other exception would stop a replica, so it ends the program."""
    try:
        return function(*arguments)
    except QuorateError as error:
        return error


class _Log:
    """Applies what a leader would admit to its log."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.store = KeyValueMachine()
        self.machine = GroupMachine(self.store)
        self._index = self._sequence = 0
        if version := seed % (COMMANDS_VERSION + 1):
            self._apply(self.machine.mark(version))
        self._sessions = [self._open(number) for number in range(SESSION_COUNT)]

    def _apply(self, data: bytes) -> bytes:
        self._index += 1
        return self.machine.apply(Entry(self._index, 1, 0, Kind.COMMAND, data))

    def _open(self, number: int) -> int:
        return sessions.opened(self._apply(sessions.open_session(bytes([number]) * sessions.NONCE_BYTES, 5_000)))[0]

    def _sometimes_malformed(self, value: object, share: float) -> bytes:
        data = packb(mutated(self.rng, value) if self.rng.random() < share else value)
        return damaged(self.rng, data) if self.rng.random() < share / 10 else data

    def _header(self, session: int, count: int = 1) -> tuple[int, int, int]:
        """Returns a session, a sequence number and a low-water mark. Some repeat an earlier sequence number."""
        self._sequence += count
        first = max(1, self._sequence - count + 1 - self.rng.choice([0, 0, 0, 3]))
        return session, first, max(0, first - self.rng.choice([1, 9]))

    def _propose(self, envelope: bytes) -> bytes:
        self.machine.check(envelope)
        return self._apply(envelope)

    def command(self) -> tuple[object, ...]:
        data, store = self._sometimes_malformed(operation(self.rng), 0.7), self.store
        envelope = self.rng.choice([sessions.plain(data), sessions.in_session(*self._header(self._sessions[0]), data)])
        result = _outcome(self._propose if self.machine.version else self._apply, envelope)
        return data, store.effort_of(data), store.adds_data(data), self.machine.query(data), result

    def envelope(self) -> tuple[object, ...]:
        session = self._open(SESSION_COUNT)
        write = sessions.in_session(session, self.rng.choice([1, 2, 2**64 - 1]), self.rng.choice([0, 1, 2**64 - 2]), packb(put(self.rng)))
        valid = [write, write, sessions.touch(session), sessions.close(session), sessions.expire(session, self._index)]
        data = self.rng.choice([*valid, sessions.open_session(self.rng.randbytes(sessions.NONCE_BYTES), 0)])
        data = damaged(self.rng, data) if self.rng.random() < 0.7 else data
        return data, self.machine.can_merge(data), _outcome(self._propose, data)

    def batch(self) -> tuple[object, ...]:
        count, make = self.rng.choice([(2, put), (3, operation), (5, put), (40, lambda _: [1, b"key", b"value"])])
        commands = [self._sometimes_malformed(make(self.rng), 0.5 / count) for _ in range(count)]
        data = encode_batch(*self._header(self._sessions[1], count), commands)
        if self.rng.random() < 0.4:
            data = self.rng.choice([damaged(self.rng, data), data[: sessions.COMMAND_OFFSET] + packb(mutated(self.rng, commands))])
        return data, _outcome(lambda: self.machine.can_batch(decode_batch(data).commands) and self._apply(data))

    def merged(self) -> tuple[object, ...]:
        writers = self.rng.choices(self._sessions, k=3)
        writes = [sessions.in_session(*self._header(each), self._sometimes_malformed(put(self.rng), 0.3)) for each in writers]
        writes = list(filter(self.machine.can_merge, writes))
        return writes, writes and self._apply(encode_merged(writes))


def commands(seed: int) -> Iterator[str]:
    """Consecutive seeds take turns over the command versions."""
    log = _Log(seed)
    for step in log.rng.choices([log.command, log.envelope, log.batch, log.merged], [7, 1, 1, 1], k=STEP_COUNT):
        yield f"{step.__name__} {step()}"
    chunks, copy = list(log.machine.freeze()()), GroupMachine(KeyValueMachine())
    list(copy.restore(chunks))
    yield f"revision {log.store.revision}, snapshot {digest(b''.join(chunks))}, restored {digest(b''.join(copy.freeze()()))}"
