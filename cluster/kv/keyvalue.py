"""The state machine of the key-value service, which executes commands and queries on the store.

The state depends only on the log. An invalid command produces an error result and changes nothing. Any unexpected exception propagates from
`apply`, so that the replica stops instead of diverging from the others. Sessions store error results in snapshots, so the error messages of
commands must stay the same across releases (see wire/stored_messages.py).

`apply` and `query` handle plain puts and gets inline, because they make up nearly all requests. Except for plain deletes, all other writes
to keys are staged first (see drafts.py).
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping

from msgpack import unpackb

from quorate.cluster.kv import queues
from quorate.cluster.kv.drafts import Draft, swap, transact
from quorate.cluster.kv.encoding import get_result, range_result, result_of
from quorate.cluster.kv.extended import select, transact_extended
from quorate.cluster.kv.history import History, HistoryLimits, Segment
from quorate.cluster.kv.leases import Deadlines, Lease, Leases
from quorate.cluster.kv.locks import NO_ROLLBACK_HORIZON_VERSION, Rules
from quorate.cluster.kv.prepared import finish, prepare
from quorate.cluster.kv.records import SHARD_MASK
from quorate.cluster.kv.snapshot import encoder, renumbered, restored, revision_in
from quorate.cluster.kv.store import Store, pack
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.codes import LEASE_EXISTS, LEASE_NOT_FOUND, LIMIT_REACHED, OK
from quorate.cluster.kv_api.commands import encode, is_transaction, limit_history, transactions_in
from quorate.cluster.kv_api.limits import (
    CHOSEN_LEASE_ID_MAX,
    CHOSEN_LEASE_ID_MIN,
    KEY_BYTES_MAX,
    LARGE_VALUES_VERSION,
    LEASE_TTL_MS_MAX,
    LEASE_TTL_MS_MIN,
    LEASES_MAX,
    MALFORMED,
    OLDER_VALUE_BYTES_MAX,
    RANGE_ITEMS_MAX,
    VALUE_BYTES_MAX,
    Refusal,
    bad_request,
    check_readable,
    checked_bound,
    checked_key,
    checked_number,
    decoded,
)
from quorate.cluster.replica.group_machine import UnknownCommands
from quorate.cluster.wire.stored_messages import StoredMessage
from quorate.protocols.core import Entry, MemoryUse

_PUT, _DELETE, _GET = codes.PUT, codes.DELETE, codes.GET

_BATCHED_CODES = codes.PUT, codes.DELETE, codes.DELETE_RANGE, codes.SWAP, codes.TXN, codes.LEASE_REVOKE, codes.PREPARE, codes.FINISH
_BATCHED_HEADS = frozenset(bytes((header, code)) for header in range(0x91, 0xA0) for code in _BATCHED_CODES)
"""The first two bytes of the commands that can share a log entry: an array header and an operation code. A lease grant is not among them,
because the index of its entry identifies the lease.
"""
_EXTENDED_BATCHED_HEADS = _BATCHED_HEADS | {bytes((0x94, codes.EXTENDED_TXN))}
"""The same for a log whose command version allows extended transactions."""
_BRANCH_HEADS = frozenset((bytes((0x96, codes.PREPARE)), bytes((0x94, codes.FINISH))))
"""The first two bytes of the PREPARE and FINISH commands that have the right number of arguments."""

LEASE_ID_STEP = 1 << 40
"""The distance to the next candidate if an automatic lease ID is taken. The log never grows this far, so the ID is not assigned again."""

KEY_OVERHEAD_BYTES, LEASE_OVERHEAD_BYTES, LEASED_KEY_OVERHEAD_BYTES = 150, 600, 70
"""Memory overheads in bytes: per key (in addition to the key and its record), per lease, and per key that is attached to a lease."""

LIMITS_RETRY_MS = 1_000
"""The time after which the leader proposes its history limits again if they have not been applied."""


class KeyValueMachine:
    """The state machine of the key-value store. It executes the operations in kv_api/commands.py. The `deadlines` attribute holds the lease
    expiry times, which only the leader tracks.
    """

    state_hash_version = 1
    newest_version = max(NO_ROLLBACK_HORIZON_VERSION, *codes.VERSIONS.values())
    earlier_versions: Mapping[int, int] = {1: 1, 2: 2, 3: 3}
    """The version of this state machine at each earlier command version."""

    def __init__(self, rules: Rules | None = None) -> None:
        self._rules = rules
        self.on_prepared: Callable[[], None] | None = None
        """A callback that runs whenever a branch of a distributed transaction is prepared. The node uses this callback to ensure that the
        branch is eventually committed or rolled back.
        """
        self.on_discarded: Callable[[list[Segment]], None] = lambda segments: None
        """A callback that receives the segments that a command has removed from the history, so that the node can free them in steps."""
        self.wanted_history_limits: HistoryLimits | None = None
        """The history limits that this node proposes while it is the leader. They are not part of the replicated state."""
        self._limits_due_ms = 0
        self._version: int | None = None
        self._adopt(Store(rules))

    version_of = staticmethod(codes.version_of)

    @property
    def version(self) -> int | None:
        """The command version of the log, or None if the machine runs without a log and therefore accepts everything."""
        return self._version

    @version.setter
    def version(self, version: int | None) -> None:
        self._version = version
        self.store.value_bytes_max = VALUE_BYTES_MAX if version is None or version >= LARGE_VALUES_VERSION else OLDER_VALUE_BYTES_MAX
        self.store.has_rollback_horizon = version is not None and version < NO_ROLLBACK_HORIZON_VERSION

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

    def apply(self, entry: Entry) -> bytes:
        try:
            try:
                command = unpackb(entry.data)
            except MALFORMED:
                raise bad_request(StoredMessage.NOT_MSGPACK.format()) from None
            if type(command) is list and len(command) == 3 and command[0] == _PUT:
                _, key, value = command
                if type(key) is bytes and 0 < len(key) <= KEY_BYTES_MAX and type(value) is bytes and len(value) <= OLDER_VALUE_BYTES_MAX:
                    if self._prepared:
                        self.store.locks.check_write(key)
                    result: bytes = pack((OK, self.store.put(key, value)))
                    return result
            if type(command) is list and len(command) == 2 and command[0] == _DELETE:
                return self._delete(checked_key(command[1]))
            return self._write(entry, command)
        except Refusal as refusal:
            return refusal.result

    def query(self, query: bytes) -> bytes:
        try:
            operation = decoded(query)
            if operation[0] == _GET and len(operation) == 2:
                key = checked_key(operation[1])
                store = self.store
                return result_of(get_result(key, store.records.shards[hash(key) & SHARD_MASK].get(key)), store.revision)
            return self._read(operation)
        except Refusal as refusal:
            return refusal.result

    def can_batch(self, commands: list[bytes]) -> bool:
        is_extended = self.version is None or self.version >= codes.VERSIONS[codes.EXTENDED_TXN]
        return (_EXTENDED_BATCHED_HEADS if is_extended else _BATCHED_HEADS).issuperset([command[:2] for command in commands])

    def apply_at_once(self, commands: list[bytes]) -> list[bytes] | None:
        """Applies the commands if all of them are plain puts that cannot fail, or if all of them prepare or finish branches.

        A batched value is always within the size limit.
        """
        if commands[0][:2] in _BRANCH_HEADS:
            return self._apply_to_branches(commands)
        if self._prepared:
            return None
        try:
            puts = list(map(unpackb, commands))
            for code, key, value in puts:
                if code != _PUT or type(key) is not bytes or type(value) is not bytes or not 0 < len(key) <= KEY_BYTES_MAX:
                    return None
        except MALFORMED:
            return None
        store = self.store
        first = store.revision + 1
        store.put_each(puts)
        return [pack((OK, revision)) for revision in range(first, store.revision + 1)]

    def _apply_to_branches(self, commands: list[bytes]) -> list[bytes] | None:
        if not _BRANCH_HEADS.issuperset([command[:2] for command in commands]):
            return None
        try:
            operations = list(map(unpackb, commands))
        except MALFORMED:
            return None
        store, results = self.store, []
        for code, *arguments in operations:
            try:
                results.append(prepare(store, *arguments) if code == codes.PREPARE else finish(store, *arguments))
            except Refusal as refusal:
                results.append(refusal.result)
        if self._prepared and self.on_prepared is not None:
            self.on_prepared()
        return results

    def adds_data(self, command: bytes) -> bool:
        try:
            operation = unpackb(command)
        except MALFORMED:
            return True
        match operation:
            case [codes.TXN, _, list(then), list(otherwise)]:
                return any(map(_adds_data, then + otherwise))
            case [codes.EXTENDED_TXN, *_]:
                return any(map(_adds_data, _steps_in(operation)))
            case _:
                return _adds_data(operation)

    def memory_use(self) -> MemoryUse:
        store = self.store
        keys = store.byte_count + KEY_OVERHEAD_BYTES * len(store.index)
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
        self._adopt(store)
        return replaced.free()

    def begin_anew(self, index: int) -> None:
        """Raises the current revision to `index` and discards the history. It is called after a backup is restored, so that a watch from
        the original cluster cannot resume on the restored cluster.
        """
        revision = max(index, self.store.revision)  # Batched writes share a log entry, so a revision can exceed the log index.
        self.store.revision, self.store.history = revision, History(revision, self.history.limits)
        self.leases.forget_checkpoints()  # The leases may have been renewed since the backup.

    def renumbering(self, index: int) -> "KeyValueMachine":
        """Returns a special state machine that only rewrites a snapshot, setting its revision to `index` and dropping its history. The
        result is the same as restoring the snapshot and calling `begin_anew(index)`, but rewriting is much faster.
        """
        return _EncodedKeys(index)

    def _adopt(self, store: Store) -> None:
        self.store = store
        self.version = self._version
        self.deadlines = Deadlines(store.leases)
        self._queues = queues.Queues(store)
        self._prepared = store.locks.branches

    def _delete(self, key: bytes) -> bytes:
        store = self.store
        if self._prepared and key in store.records:
            store.locks.check_write(key)
        count = store.delete(key)
        return _packed(OK, store.revision, count, False, ())

    def _write(self, entry: Entry, command: object) -> bytes:
        introduced_in, active_version = codes.version_of(entry.data), self._version
        if introduced_in is None or (active_version is not None and introduced_in > active_version):
            if active_version:
                raise UnknownCommands(
                    f"the log contains an operation that does not exist in command version {active_version}: {entry.data[:2]!r}"
                )
            raise bad_request(StoredMessage.INVALID_COMMAND.format())
        match command:
            case [codes.TXN, comparisons, then, otherwise]:
                has_queues = active_version is None or active_version >= queues.VERSION
                return transact(self.store, self._queues if has_queues else None, comparisons, then, otherwise)
            case [codes.EXTENDED_TXN, _, _, _] if introduced_in:  # See LEASE_GRANT_TO for the condition.
                return transact_extended(self.store, self._queues, command)
            case [codes.PREPARE, id, began, reads, ranges, writes]:
                result = prepare(self.store, id, began, reads, ranges, writes)
                if self.on_prepared is not None:
                    self.on_prepared()
                return result
            case [codes.FINISH, id, began, commit]:
                return finish(self.store, id, began, commit)
            case [codes.PUT | codes.DELETE | codes.DELETE_RANGE, *_]:
                draft = Draft(self.store)
                partial = draft.run(command)
                return result_of(partial, self.store.write(draft.changes.items()))
            case [codes.SWAP, key, expected, value, lease]:
                return swap(self.store, checked_key(key), expected, value, checked_number(lease, "a lease id"))
            case [codes.LEASE_GRANT, ttl_ms, id]:
                return self._grant(entry.index, checked_number(ttl_ms, "a TTL"), checked_number(id, "a lease id"))
            # `introduced_in` is 0 for a non-canonical encoding, from which the command version cannot be read. The previous release rejects
            # such a command with an error result, so this release must reject it too.
            case [codes.LEASE_GRANT_TO, ttl_ms, id, bytes(owner)] if introduced_in:
                return self._grant(entry.index, checked_number(ttl_ms, "a TTL"), checked_number(id, "a lease id"), owner)
            case [codes.LEASE_GRANT_WITH_ID, ttl_ms, int(id), bytes(owner)] if introduced_in and id > 0:
                return self._grant(entry.index, checked_number(ttl_ms, "a TTL"), checked_number(id, "a lease id"), owner, id_min=1)
            case [codes.EMPTY_REVISION] if introduced_in:
                if self.store.revision == self.store.history.compacted:
                    self.store.revision += 1
                return _packed(OK, self.store.revision)
            case [codes.LEASE_REVOKE, id]:
                return self._end(self._lease(id))
            case [codes.LEASE_EXPIRE, id, granted, term]:
                lease = self._lease(id)
                # The expiry is valid only for this grant of the lease, and only in the term of the leader that proposed it.
                if lease.granted != granted or entry.term != term:
                    raise Refusal(LEASE_NOT_FOUND, StoredMessage.STALE_EXPIRY.format(id=id), lease.id)
                return self._end(lease)
            case [codes.LEASE_CHECKPOINT, term, number, int(clock_ms), list(renewed), list(recorded)] if introduced_in:
                if not all(type(each) is int and abs(each) <= CHOSEN_LEASE_ID_MAX for each in (clock_ms, *renewed, *recorded)):
                    raise bad_request(StoredMessage.INVALID_COMMAND.format())
                if term == entry.term and number == self.leases.checkpoint_count:
                    self.leases.checkpoint(clock_ms, renewed, recorded)
                return _packed(OK)
            case [codes.COMPACT, revision]:
                return self._compact(checked_number(revision, "a revision"))
            case [codes.LIMIT_HISTORY, changes_max, bytes_max] if introduced_in:
                limits = HistoryLimits(checked_number(changes_max, "a limit"), checked_number(bytes_max, "a limit"))
                self.on_discarded(self.history.limit(limits))
                return _packed(OK, self.revision, self.history.compacted)
            case _:
                raise bad_request(StoredMessage.INVALID_COMMAND.format())

    def _read(self, query: list[object]) -> bytes:
        store = self.store
        match query:
            case [codes.GET, key, revision]:
                key, revision = checked_key(key), self._readable_revision(revision)
                return result_of(get_result(key, store.record_at(key, revision)), store.revision)
            case [codes.RANGE, start, end, limit, revision, int(flags)]:
                start, end = checked_bound(start), checked_bound(end)
                overlay = store.overlay_at(start, end, self._readable_revision(revision))
                return result_of(range_result(store, start, end, checked_number(limit, "a limit"), flags, overlay), store.revision)
            case [codes.SELECT, *_]:
                return select(store, query)
            case [codes.LEASE, id, with_keys]:
                lease = self._lease(id)
                keys = sorted(lease.keys) if with_keys else []
                return _packed(OK, lease.id, lease.ttl_ms, len(lease.keys), keys)
            case [codes.LEASES, after]:
                after = checked_number(after, "a lease id")
                ids = sorted(lease.id for lease in store.leases if lease.id > after)
                return _packed(OK, ids[:RANGE_ITEMS_MAX], len(ids) > RANGE_ITEMS_MAX)
            case [codes.PREPARED, str(after)]:
                found = sorted(id for id in store.locks.branches if id > after)
                return _packed(OK, found[:RANGE_ITEMS_MAX], len(found) > RANGE_ITEMS_MAX)
            case [codes.STATS]:
                history = store.history
                sizes = (len(store.records), store.byte_count, len(store.leases), history.event_count, history.byte_count)
                return _packed(OK, store.revision, history.compacted, *sizes)
            case _:
                raise bad_request("invalid query: unknown operation, or the wrong number or types of arguments")

    def _grant(self, index: int, ttl_ms: int, id: int, owner: bytes = b"", *, id_min: int = CHOSEN_LEASE_ID_MIN) -> bytes:
        leases = self.store.leases
        if not LEASE_TTL_MS_MIN <= ttl_ms <= LEASE_TTL_MS_MAX:
            raise bad_request(StoredMessage.INVALID_TTL.format(low=LEASE_TTL_MS_MIN, high=LEASE_TTL_MS_MAX))
        if id and not id_min <= id <= CHOSEN_LEASE_ID_MAX:
            raise bad_request(StoredMessage.INVALID_LEASE_ID.format(low=CHOSEN_LEASE_ID_MIN))
        if leases.get(id) is not None:
            raise Refusal(LEASE_EXISTS, StoredMessage.LEASE_EXISTS.format(id=id), id)
        if len(leases) >= LEASES_MAX:
            raise Refusal(LIMIT_REACHED, StoredMessage.LIMIT_REACHED.format(limit=LEASES_MAX, kind="lease"), LEASES_MAX)
        assert id or index < CHOSEN_LEASE_ID_MIN, index
        id = id or index
        while leases.get(id) is not None:  # An etcd client has chosen this log index as the ID of its lease.
            id += LEASE_ID_STEP
        lease = Lease(id, ttl_ms, index, owner)
        leases.add(lease)
        return _packed(OK, lease.id, ttl_ms)

    def _end(self, lease: Lease) -> bytes:
        # Sort the keys, because set order differs between processes and would change the order of the events.
        keys = sorted(lease.keys)
        self.store.locks.check_lease(lease.id, keys)
        revision = self.store.write((key, None) for key in keys)
        self.store.leases.remove(lease.id)
        return _packed(OK, revision, len(keys))

    def _compact(self, revision: int) -> bytes:
        store = self.store
        self._readable_revision(revision)
        self.on_discarded(store.history.compact(max(revision, store.history.compacted)))
        return _packed(OK, store.revision, store.history.compacted)

    def _lease(self, id: object) -> Lease:
        lease = self.store.leases.get(checked_number(id, "a lease id"))
        if lease is None:
            raise Refusal(LEASE_NOT_FOUND, StoredMessage.LEASE_NOT_FOUND.format(id=id))
        return lease

    def _readable_revision(self, revision: object) -> int:
        """Validates that a revision can be read. Revision 0 means the current revision."""
        revision = checked_number(revision, "a revision")
        check_readable(revision, self.store.revision, self.store.history.compacted)
        return revision


def _steps_in(transaction: object) -> Iterator[object]:
    """Yields the operations in all branches of an extended transaction, except for the nested transactions themselves."""
    for _, _, then, otherwise in transactions_in(transaction):
        yield from (step for step in (*then, *otherwise) if not is_transaction(step))


def _adds_data(operation: object) -> bool:
    match operation:
        case [codes.SWAP, _, _, value, _]:
            return value is not None
        case [codes.PREPARE, _, _, _, _, list(writes)]:
            return any(type(write) is not list or write[1:2] != [None] for write in writes)
        case [number, *_]:
            return number in (codes.PUT, codes.LEASE_GRANT, codes.LEASE_GRANT_TO, codes.LEASE_GRANT_WITH_ID, codes.PREPARE)
        case _:
            return True


def is_coordination(command: bytes) -> bool:
    """Returns True if the command grants a lease, or if it is a transaction that deletes a single key or puts a key with a lease.

    Locks, elections, service registrations and queue workers make no other writes. These commands are therefore allowed to use the reserved
    part of the storage quota. Range deletions are excluded, because a queue producer issues one for each job that has an ID. Producers
    would otherwise use up the reserve that the workers need.
    """
    try:
        operation = unpackb(command)
    except MALFORMED:
        return False
    match operation:
        case [codes.LEASE_GRANT | codes.LEASE_GRANT_TO | codes.LEASE_GRANT_WITH_ID, *_]:
            return True
        case [codes.TXN, _, list(then), list(otherwise)]:
            return any(map(_is_transient, then + otherwise))
        case [codes.EXTENDED_TXN, *_]:
            return any(map(_is_transient, _steps_in(operation)))
    return False


def _is_transient(operation: object) -> bool:
    match operation:
        case [codes.PUT, _, _, lease, int(flags)]:
            return bool(lease or flags & codes.KEEP_LEASE)
        case [codes.DELETE, *_]:
            return True
    return False


def _packed(*fields: object) -> bytes:
    result: bytes = pack(fields)
    return result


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
