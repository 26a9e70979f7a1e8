"""The state machine of the key-value service, which executes commands and queries on the store.

The state depends only on the log. An invalid command produces an error result and changes nothing. Any unexpected exception propagates from
`apply`, so that the replica stops instead of diverging from the others.

An expensive command takes several steps. Between them, readers see the store either before or after the command. There are fast paths for
plain puts, for the operations of locks and for a simple compare-and-swap.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from operator import methodcaller
from typing import ClassVar, Final

from quorate.cluster.kv import costs, decoder, lock_operations, operations as op
from quorate.cluster.kv.drafts import Draft
from quorate.cluster.kv.encoding import pack_pair, result_of
from quorate.cluster.kv.evaluator import Evaluator, compare_and_put
from quorate.cluster.kv.history import History, HistoryLimits
from quorate.cluster.kv.index import KeyIndex
from quorate.cluster.kv.leases import Deadlines, Lease, Leases
from quorate.cluster.kv.locks import Rules
from quorate.cluster.kv.prepared import finish, prepare
from quorate.cluster.kv.queues import exchange_jobs
from quorate.cluster.kv.reads import answer, on_view
from quorate.cluster.kv.snapshot import encoder, renumbered, restored, revision_in
from quorate.cluster.kv.store import Store, pack
from quorate.cluster.kv.views import View
from quorate.cluster.kv.work import Work, in_steps, one_step
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.kv_api.codes import LEASE_EXISTS, LEASE_NOT_FOUND, LIMIT_REACHED, OK
from quorate.cluster.kv_api.commands import encode, limit_history
from quorate.cluster.kv_api.limits import LEASES_MAX, Refusal, check_readable
from quorate.cluster.replica.group_machine import UnknownCommands
from quorate.cluster.wire.stored_messages import StoredMessage
from quorate.protocols.core import Entry, MemoryUse
from quorate.protocols.core.machine import ExtendedMachine, MachineHooks, public_hooks_of
from quorate.steps import Steps, finished

_BATCHED_CODES: Final = codes.PUT, codes.DELETE, codes.DELETE_RANGE, codes.SWAP, codes.TXN, codes.LEASE_REVOKE, codes.PREPARE, codes.FINISH
_BATCHED_HEADS: Final = frozenset(bytes((header, code)) for header in range(0x91, 0xA0) for code in _BATCHED_CODES)
"""The first two bytes of the commands that can share a log entry: an array header and an operation code. A lease grant is not among them,
because the index of its entry identifies the lease.
"""
_EXTENDED_BATCHED_HEADS: Final = _BATCHED_HEADS | {bytes((0x94, codes.EXTENDED_TXN))}
"""These prefixes apply instead if the log's command version allows extended transactions."""

LEASE_ID_STEP: Final = 1 << 40
"""The distance to the next candidate if an automatic lease ID is taken. The log never grows this far, so the ID is not assigned again."""

KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES, LEASED_KEY_OVERHEAD_BYTES = 150, 600, 70
"""Memory overheads in bytes: per key (in addition to the key and its record), per lease, and per key that is attached to a lease."""

LIMITS_RETRY_MS: Final = 1_000
"""The time after which the leader proposes its history limits again if they have not been applied."""


class KeyValueMachine(ExtendedMachine):
    """The state machine of the key-value store. It executes the operations in kv_api/commands.py. The `deadlines` attribute holds the lease
    expiry times, which only the leader tracks.
    """

    state_hash_version: ClassVar[int] = 1
    newest_version: ClassVar[int] = limits.NEWEST_VERSION
    earlier_versions: ClassVar[Mapping[int, int]] = {1: 1, 2: 2, 3: 3, 4: 4, 5: 4, 6: 4}
    """The version of this state machine at each earlier command version."""

    def __init__(self, rules: Rules | None = None) -> None:
        self._rules = rules
        self.on_prepared: Callable[[], None] | None = None
        """A callback that runs whenever a branch of a distributed transaction is prepared. The node uses this callback to ensure that the
        branch is eventually committed or rolled back.
        """
        self.wanted_history_limits: HistoryLimits | None = None
        """The history limits that this node proposes while it is the leader. They are not part of the replicated state."""
        self.has_compacted = False
        """True once this process has applied a compaction. One at revision 0, which etcd numbers 1, leaves no other trace."""
        self._limits_due_ms = 0
        self._version: int | None = None
        self._adopt(Store(rules))

    version_of: ClassVar = staticmethod(codes.version_of)
    adds_data: ClassVar = staticmethod(costs.adds_data)

    @property
    def version(self) -> int | None:
        """The command version of the log, or None if the machine runs without a log and therefore accepts everything."""
        return self._version

    @version.setter
    def version(self, version: int | None) -> None:
        self._version = version
        self.store.version = self.newest_version if version is None else version
        self._value_bytes_max = (
            limits.VALUE_BYTES_MAX if self.store.version >= limits.LARGE_VALUES_VERSION else limits.OLDER_VALUE_BYTES_MAX
        )

    @property
    def revision(self) -> int:
        """The revision of the last write that this replica has applied."""
        return self.store.revision

    @property
    def history(self) -> History:
        """The history that watches read from."""
        return self.store.history

    @property
    def leases(self) -> Leases:
        return self.store.leases

    def hooks(self) -> MachineHooks:
        return replace(
            public_hooks_of(self),
            start_command=self.start_command,
            start_query=self.start_query,
            effort_of=self.effort_of,
            renumbering=self.renumbering,
            earlier_versions=self.earlier_versions,
            with_error_text=codes.with_error_text,
            next_due_ms=lambda: self.deadlines.next_due_ms,
            batching=self,
            is_freeing=lambda: bool(self.store.deletions),
            is_plain_write=methodcaller("startswith", decoder.PLAIN_PUT),
        )

    def apply(self, entry: Entry) -> bytes:
        return codes.with_error_text(finished(self.start_command(entry)))

    def start_command(self, entry: Entry) -> bytes | Steps[bytes]:
        """Applies a command and returns the result to store, or begins to apply it and returns the remaining steps."""
        if entry.data[:2] == decoder.PLAIN_PUT and not self._prepared and (puts := decoder.decode_plain_puts((entry.data,))):
            self.store.put_each(puts)
            return pack((OK, self.store.revision))
        if (operations := lock_operations.decode(entry.data)) and (result := lock_operations.apply(self.store, operations)):
            return result
        store, command = self.store, decoder.decode_command(entry.data, self._value_bytes_max)
        introduced_in = codes.version_of(entry.data)
        if (introduced_in is None or introduced_in > store.version) and command is not decoder.NOT_MSGPACK:
            if self._version:
                raise UnknownCommands(
                    f"the log contains an operation that does not exist in command version {self._version}: {entry.data[:2]!r}"
                )
            command = decoder.UNKNOWN_COMMAND
        if not self._prepared and (result := compare_and_put(store, command)):
            return result
        work = self._execute(command, entry)
        return one_step(work) or in_steps(work)

    def query(self, query: bytes) -> bytes:
        return finished(self.start_query(query))

    def start_query(self, query: bytes) -> bytes | Steps[bytes]:
        """Returns the result of a cheap query. For any other, it returns steps that read the state as of the first of them."""
        if key := decoder.read_key(query):
            return result_of((3, pack_pair(key, self.store.records.get(key))), self.store.revision)
        request = decoder.decode_query(query)
        return one_step(answer(View(self.store), request)) or self._answer_in_steps(request)

    def _answer_in_steps(self, request: op.Request) -> Steps[bytes]:
        return (yield from on_view(self.store, lambda view: answer(view, request)))  # A snapshot can replace the store until now.

    def can_batch(self, commands: list[bytes]) -> bool:
        is_extended = self.store.version >= codes.VERSIONS[codes.EXTENDED_TXN]
        return (_EXTENDED_BATCHED_HEADS if is_extended else _BATCHED_HEADS).issuperset([command[:2] for command in commands])

    def apply_at_once(self, commands: list[bytes]) -> list[bytes] | None:
        """Applies the commands if all of them are plain puts that cannot fail."""
        if self._prepared or commands[0][:2] != decoder.PLAIN_PUT or not (puts := decoder.decode_plain_puts(commands)):
            return None
        first = self.store.revision + 1
        self.store.put_each(puts)
        return [pack((OK, revision)) for revision in range(first, self.store.revision + 1)]

    def effort_of(self, command: bytes) -> int:
        return 0 if command[:2] == decoder.PLAIN_PUT and len(command) <= decoder.SMALL_BYTES_MAX else costs.effort_of(self.store, command)

    def memory_use(self) -> MemoryUse:
        store = self.store
        keys = store.byte_count + KEY_OVERHEAD_BYTES * (len(store.index) + sum([each.key_count for each in store.deletions]))
        leases = LEASE_OVERHEAD_BYTES * len(store.leases) + LEASED_KEY_OVERHEAD_BYTES * store.leases.key_count
        return MemoryUse(keys + leases + store.locks.byte_count, store.history.sealed_bytes)

    def due(self, now_ms: int, term: int) -> Iterable[bytes]:
        for_leases, wanted = [*self.deadlines.overdue(now_ms, term), *self.lease_checkpoints(now_ms, term)], self.wanted_history_limits
        if wanted is None or wanted == self.store.history.limits or now_ms < self._limits_due_ms or not self.can_limit_history:
            return for_leases
        self._limits_due_ms = now_ms + LIMITS_RETRY_MS
        return (*for_leases, encode(limit_history(*wanted)))

    def lease_checkpoints(self, now_ms: int, term: int) -> list[bytes]:
        """Returns the lease checkpoint that is due, if the machine has a log whose command version allows it."""
        return self.deadlines.checkpoints(now_ms, term) if (self._version or 0) >= codes.VERSIONS[codes.LEASE_CHECKPOINT] else []

    @property
    def can_limit_history(self) -> bool:
        """False while the log might be replayed by a release whose history limits are fixed."""
        return self._version is None or self._version >= codes.VERSIONS[codes.LIMIT_HISTORY]

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return encoder(self.store)

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        store = Store(self._rules)
        yield from restored(store, chunks)
        replaced = self.store
        store.history.on_discarded, store.in_background = replaced.history.on_discarded, replaced.in_background
        self._adopt(store)
        return replaced.free()

    def begin_anew(self, index: int) -> None:
        """Raises the current revision to `index` and discards the history. It is called after a backup is restored, so that a watch from
        the original cluster cannot resume on the restored cluster.
        """
        revision = max(index, self.store.revision)  # Batched writes share a log entry, so a revision can exceed the log index.
        self.store.revision, self.store.history = revision, History(revision, self.history.limits)
        self.leases.forget_checkpoints()  # The leases may have been renewed since the backup.

    def renumbering(self, index: int) -> KeyValueMachine:
        """Returns a special state machine that only rewrites a snapshot, setting its revision to `index` and dropping its history. The
        result is the same as restoring the snapshot and calling `begin_anew(index)`, but rewriting is much faster.
        """
        return _EncodedKeys(index)

    def _adopt(self, store: Store) -> None:
        self.store = store
        self.version = self._version
        self.deadlines = Deadlines(store.leases)
        self._prepared = store.locks.branches

    def _execute(self, command: op.Request, entry: Entry) -> Work[bytes]:
        store = self.store
        try:
            if isinstance(command, op.Transaction):
                return (yield from Evaluator(store).transact(command))
            if isinstance(command, (op.Put, op.Delete)):
                return (yield from Evaluator(store).write(command))
            if isinstance(command, op.Swap):
                return (yield from Evaluator(store).swap(command))
            if isinstance(command, op.ExchangeJobs):
                return exchange_jobs(store, command)
            if isinstance(command, op.Finish):
                return (yield from finish(store, command))
            if isinstance(command, op.Prepare):
                yield from prepare(store, command)
                if self.on_prepared is not None:
                    self.on_prepared()
                return pack((OK,))
            if isinstance(command, op.EndLease):
                return (yield from self._end(command, entry.term))
            return self._maintain(command, entry)
        except Refusal as refusal:
            return refusal.coded if (self._version or 0) >= limits.CODED_ERRORS_VERSION else refusal.result

    def _maintain(self, command: op.Request, entry: Entry) -> bytes:
        """Executes a command that touches no key."""
        store, history = self.store, self.history
        match command:
            case op.GrantLease():
                return self._grant(command, entry.index)
            case op.CheckpointLeases():
                if command.term == entry.term and command.number == self.leases.checkpoint_count:
                    self.leases.checkpoint(command.clock_ms, command.renewed, command.recorded)
                return pack((OK,))
            case op.Simple.EMPTY_REVISION:
                store.revision += store.revision == history.compacted
                return pack((OK, store.revision))
            case op.Compact(revision, is_once):
                if is_once and store.version < limits.COMPACT_ONCE_VERSION:
                    raise decoder.UNKNOWN_COMMAND.refusal()
                check_readable(revision, store.revision, history.compacted + is_once)
                self.has_compacted = True
                history.compact(max(revision, history.compacted))
            case HistoryLimits():
                history.limit(command)
            case _:
                assert isinstance(command, op.Invalid), command
                raise command.refusal()
        return pack((OK, store.revision, history.compacted))

    def _grant(self, command: op.GrantLease, index: int) -> bytes:
        leases, id = self.leases, command.id
        if leases.get(id) is not None:
            raise Refusal(LEASE_EXISTS, StoredMessage.LEASE_EXISTS.format(id=id), id)
        if len(leases) >= LEASES_MAX:
            raise Refusal(LIMIT_REACHED, StoredMessage.LIMIT_REACHED.format(limit=LEASES_MAX, kind="lease"), LEASES_MAX)
        assert id or index < limits.CHOSEN_LEASE_ID_MIN, index
        id = id or index
        while leases.get(id) is not None:  # An etcd client has chosen this log index as the ID of its lease.
            id += LEASE_ID_STEP
        leases.add(Lease(id, command.ttl_ms, index, command.owner))
        return pack((OK, id, command.ttl_ms))

    def _end(self, command: op.EndLease, term: int) -> Work[bytes]:
        store, lease = self.store, self.store.lease(command.lease)
        # An expiry is valid only for this grant of the lease, and only in the term of the leader that proposed it.
        if command.expiry not in (None, (lease.granted, term)):
            raise Refusal(LEASE_NOT_FOUND, StoredMessage.STALE_EXPIRY.format(id=lease.id), lease.id)
        store.locks.check_lease(lease.id)
        keys, draft = KeyIndex(), Draft(store)
        keys.extend(sorted(lease.keys))
        yield from store.locks.check_writes(keys)
        yield from draft.delete(keys)
        yield from draft.commit()
        store.leases.remove(lease.id)
        return pack((OK, store.revision, len(keys)))


class _EncodedKeys(KeyValueMachine):
    """A state machine that is used only to rewrite a snapshot. It sets the snapshot's revision to `index` and leaves the keys encoded,
    because decoding and re-encoding a million keys would take seconds.
    """

    def __init__(self, index: int) -> None:
        super().__init__()
        self._index = index
        self._parts: list[bytes] = []

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, Iterator[None]]:
        self._parts = list(renumbered(chunks, self._index))
        self.store.revision = revision_in(self._parts)
        yield
        return iter(())

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        return lambda: iter(self._parts)
