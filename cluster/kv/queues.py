"""Completes and claims the jobs of a work queue.

The node chooses the jobs, so workers never compete for one, and any number of them can have a command in flight. The command leaves the
same keys as a worker's own transactions (primitives/coordination/queue), which remain for what it does not do: it claims nothing from a
queue whose index needs a repair.

Each claim gets a revision of its own, because that revision is the job's fencing token and the number of its dead letter. All revisions are
planned before the first is written, so a refused command changes nothing.
"""

from collections.abc import Iterable
from heapq import merge
from itertools import islice

from quorate.cluster.kv.operations import ExchangeJobs
from quorate.cluster.kv.store import Store, fields, make_record, metadata, pack
from quorate.cluster.kv_api.codes import OK
from quorate.cluster.kv_api.commands import prefix
from quorate.cluster.kv_api.limits import RANGE_BYTES_MAX
from quorate.cluster.kv_api.queues import NAME_BYTES

Row = tuple[bytes, bytes, int, int, int, bytes]
"""The fields of a `TakenJob`."""


def exchange_jobs(store: Store, command: ExchangeJobs) -> bytes:
    return _Exchange(store, command).run()


class _Exchange:
    def __init__(self, store: Store, command: ExchangeJobs) -> None:
        self._store = store
        self._keys = command.keys
        self._finished = command.finished
        self._demand = command.demand
        self._void_key = command.keys.void + b"%016x" % command.demand.lease
        self._writes: list[dict[bytes, bytes | None]] = []
        """The changes of each new revision."""
        self._taken: list[Row] = []

    def run(self) -> bytes:
        store, demand = self._store, self._demand
        if demand.job_count or demand.is_repeat:
            store.lease_to_attach(demand.lease, 2 * demand.job_count + 1)
        are_completed = self._complete()
        if demand.is_repeat:
            self._recover()
        is_void = demand.is_repeat or self._stamps(self._void_key)[1] > demand.seen_revision
        available_count = self._claim_next(0 if is_void else demand.job_count)
        for changes in self._writes if store.locks.branches else []:
            for key in changes:
                store.locks.check_write(key)
        for changes in self._writes:
            store.write(changes.items(), store.revision + 1)
        return pack((OK, store.revision, are_completed, self._taken, available_count))

    @property
    def _next_revision(self) -> int:
        return self._store.revision + len(self._writes) + 1

    def _stamps(self, key: bytes) -> tuple[int, int, int]:
        """Returns a key's create revision, mod revision and version, which are 0 if the key does not exist."""
        record = self._store.records.get(key)
        _, created, modified, version, _ = (b"", 0, 0, 0, 0) if record is None else metadata(record)
        return created, modified, version

    def _created(self, key: bytes) -> int:
        return self._stamps(key)[0]

    def _version(self, key: bytes) -> int:
        return self._stamps(key)[2]

    def _has_value(self, key: bytes, value: bytes) -> bool:
        record = self._store.records.get(key)
        return record is not None and metadata(record)[0] == value

    def _complete(self) -> list[bool]:
        keys, are_completed = self._keys, []
        changes: dict[bytes, bytes | None] = {}
        for job, value in self._finished:
            claim, held = keys.claim_keys(job)
            are_completed.append(is_held := claim not in changes and self._has_value(claim, value))
            if is_held:
                changes.update(dict.fromkeys((claim, held, *keys.job_keys(job))))
                changes[keys.done] = make_record(b"", self._next_revision, changes.get(keys.done) or self._store.records.get(keys.done), 0)
        if changes:
            self._writes.append(changes)
        return are_completed

    def _claim_next(self, count: int) -> int | None:
        """Claims up to `count` jobs, and returns how many are left. Returns None if the index does not match the jobs."""
        keys, index = self._keys, self._store.index
        if self._version(keys.put) - self._version(keys.done) > index.count(keys.free, keys.ids):
            return None
        free, due = index.slice(*prefix(keys.free)), index.slice(keys.future, keys.due_at(self._demand.now_ms + 1))
        size = 0
        names: set[bytes] = set()
        # A retry goes behind the jobs that were waiting when it failed, so failing jobs cannot starve the others.
        entries: Iterable[bytes] = merge(free, due, key=self._created) if len(due) else free
        for entry in islice(entries, count):
            job = entry[-NAME_BYTES:]
            record = self._store.records.get(keys.jobs + job)
            is_claimed = job in names or (entry < keys.future and keys.claim_keys(job)[0] in self._store.records)
            if record is None or is_claimed or len(job) < NAME_BYTES:
                return None
            if (size := size + len(record) + len(self._store.records[entry])) > RANGE_BYTES_MAX and names:
                break
            names.add(job)
            self._claim(job, entry, record)
        return len(free) + len(due) - len(names)

    def _claim(self, job: bytes, entry: bytes, record: bytes) -> None:
        demand, revision, records = self._demand, self._next_revision, self._store.records
        _, tries_key, returned_key = self._keys.job_keys(job)
        tries = make_record(b"", revision, records.get(tries_key), 0)
        changes: dict[bytes, bytes | None] = {demand.turn: None} if demand.turn and not self._taken else {}
        changes.update({entry: None, tries_key: tries})
        # The claim of a delayed job replaces a placeholder, and must not inherit its create revision.
        changes.update(dict.fromkeys(self._keys.claim_keys(job), make_record(demand.value, revision, None, demand.lease)))
        self._writes.append(changes)
        self._taken.append((job, fields(record)[0], fields(tries)[3], self._version(returned_key), revision, fields(records[entry])[0]))

    def _recover(self) -> None:
        """Finds the jobs that this demand has claimed before. If the first command has yet to arrive, it will be void."""
        keys, demand, records = self._keys, self._demand, self._store.records
        self._writes.append({self._void_key: make_record(b"", self._next_revision, records.get(self._void_key), demand.lease)})
        entries = [key for key in self._store.lease(demand.lease).keys if key.startswith(keys.held) and self._has_value(key, demand.value)]
        size = 0
        for token, entry in sorted([(self._created(entry), entry) for entry in entries])[: demand.job_count]:
            job = entry[-NAME_BYTES:]
            job_key, tries_key, returned_key = keys.job_keys(job)
            record = records.get(job_key)
            if record is not None and ((size := size + len(record)) <= RANGE_BYTES_MAX or not self._taken):
                self._taken.append((job, fields(record)[0], self._version(tries_key), self._version(returned_key), token, b""))
