"""The journal, which stores all groups of a node in one write-ahead log.

Each group sees only its own records, through the `Storage` protocol.

`write` only queues a record, so the event loop merely builds a header and adds a queue item. Entries are written to disk in the encoded
form in which they arrived. Each group numbers its writes with its own serial numbers. After each disk write, a single event loop callback
reports the last durable serial number to each group. That report implies that all earlier writes are durable too, so those writes are not
reported individually.
"""

from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass, replace
from queue import SimpleQueue
from random import Random, SystemRandom
from threading import Thread
from typing import Final, Protocol

from quorate.cluster.storage.commit import ABANDON, Counters, DurableSerials, GroupCommit, QueuedRecord, rewritten
from quorate.cluster.storage.errors import DamagedLog, LogFailed
from quorate.cluster.storage.files import Files, RealFiles
from quorate.cluster.storage.records import NAME_BYTES_MAX, Fold, Record, pack_head, read_records
from quorate.cluster.storage.recovery import Recovery, create_log, read_bodies, recover_log, without_leftovers
from quorate.cluster.storage.retention import GroupRetention, Retention
from quorate.cluster.storage.segments import SEGMENT_BYTES, Segments
from quorate.cluster.storage.verification import SHORTAGES, Steps, TailGuard, verify_segment
from quorate.cluster.storage.wal import LogPosition, Wal
from quorate.cluster.wire.codec import encode, pack_value, unpack_value
from quorate.protocols.core import Effects, Entry, Recovered, Snapshot
from quorate.protocols.shared.log import pack

# When there are more segments than this, the records of small, idle groups in the oldest segments are copied into the newest.
SEGMENTS_MAX: Final = 4


class Loop(Protocol):
    """The part of an event loop that the journal uses."""

    def call_soon(self, callback: Callable[..., object], /, *args: object) -> object: ...

    def call_soon_threadsafe(self, callback: Callable[..., object], /, *args: object) -> object: ...


@dataclass(frozen=True, slots=True)
class JournalOptions:
    """The options of a journal. If `threads` is False, the caller must call `WriteAheadLog.step` itself, as tests and simulations do."""

    segment_bytes: int = SEGMENT_BYTES
    segments_max: int = SEGMENTS_MAX
    threads: bool = True
    on_put: Callable[[WriteAheadLog], None] | None = None
    """Called when a write is queued, so that the owner of a journal without threads knows when to call `WriteAheadLog.step`."""


class GroupLog:
    """The `Storage` implementation for one group. All methods must be called from the event loop's thread."""

    def __init__(self, journal: WriteAheadLog, name: str, fold: Fold) -> None:
        self.name = name
        self._journal = journal
        self._bytes_name = name.encode()
        self._fold: Fold | None = fold
        self._written = 0
        self._durable = 0
        self._barriers: deque[tuple[int, int, Callable[[int], None]]] = deque()
        self._marks: deque[tuple[int, Snapshot]] = deque()
        self.marked = None if fold.mark is None else unpack_value(Snapshot, fold.mark)
        """The snapshot that precedes the first entry of the durable log. This snapshot and all newer snapshots must be kept."""

    def load(self) -> Recovered:
        """Returns the recovered state, and drops this object's reference to it. This method must be called at most once, before the first
        write.
        """
        fold, self._fold = self._fold, None
        assert fold is not None, f"{self.name}: the log has already been loaded or written to"
        return fold.recovered()

    def entries(self) -> list[Entry]:
        """Returns the recovered entries. Unlike `load`, this works without the engine."""
        assert self._fold is not None, f"{self.name}: the log has already been loaded or written to"
        return self._fold.entries()

    def begin_after(self, snapshot: Snapshot, synced: Callable[[int], None]) -> None:
        """Makes the log of an empty group start after `snapshot`. A later call to `load` returns that snapshot."""
        self.write(Effects(0, snapshot=snapshot), synced)
        self._fold = Fold()
        self._fold.add(Record(self.name, pack_value(snapshot), None, None, 0, 0, b"", None))

    def write(self, effects: Effects, synced: Callable[[int], None]) -> None:
        self._fold = None
        serial = effects.serial
        if not effects.writes:
            self._barrier(serial, synced)
            return
        entries, snapshot = effects.entries, effects.snapshot
        promise = None if effects.promise is None else encode(effects.promise)
        mark, mark_index = (None, 0) if snapshot is None else (pack_value(snapshot), snapshot.index)
        if entries:
            blob = effects.packed or pack(entries)
            first, last = entries[0].index, entries[-1].index
            assert first <= last, f"the entries of a batch must be in ascending order, got {first} to {last}"
            head = pack_head(self._bytes_name, serial, mark, effects.truncate, promise, first, last, len(blob))
            write = QueuedRecord(self.name, serial, synced, head, blob, mark, mark_index, effects.truncate, promise, last)
        else:
            head = pack_head(self._bytes_name, serial, mark, effects.truncate, promise, 0, 0, 0)
            write = QueuedRecord(self.name, serial, synced, head, b"", mark, mark_index, effects.truncate, promise, None)
        if snapshot is not None:
            self._marks.append((serial, snapshot))
        self._written = serial
        self._journal.put(write)

    def durable(self, serial: int, synced: Callable[[int], None]) -> None:
        """Reports that all writes up to the given serial number are durable.

        Later batches that have nothing to write are reported as durable too, because they were waiting only for these writes.
        """
        self._durable = serial
        while self._marks and self._marks[0][0] <= serial:
            self.marked = self._marks.popleft()[1]
        barriers = self._barriers
        while barriers and barriers[0][0] <= self._durable:
            _, later, callback = barriers.popleft()
            if later > serial:
                serial, synced = later, callback
        synced(serial)

    def _barrier(self, serial: int, synced: Callable[[int], None]) -> None:
        if self._journal.failed is not None:
            self._journal.counters.refused_count += 1
        elif self._durable == self._written:
            # The callback must not run inside `write`, because the caller has not finished with this batch.
            self._journal.loop.call_soon(synced, serial)
        else:
            if self._barriers and self._barriers[-1][0] == self._written:
                self._barriers.pop()  # The new serial number covers the one that is removed.
            self._barriers.append((self._written, serial, synced))


class WriteAheadLog:
    """The log of a node. Create it with `WriteAheadLog.open`."""

    def __init__(
        self,
        segments: Segments,
        recovery: Recovery,
        retention: Retention,
        folds: dict[str, Fold],
        options: JournalOptions,
        loop: Loop,
        before_first_write: Callable[[], None] | None = None,
    ) -> None:
        self.loop = loop
        self.recovery = recovery
        self.counters = Counters()
        self.failed: LogFailed | None = None
        self.on_failed: Callable[[LogFailed], None] = lambda problem: None
        self.on_synced: Callable[[], None] = lambda: None
        """Called after the groups have been notified of a completed disk write, so that their resulting messages can be flushed
        together.
        """
        self.on_held_back: Callable[[dict[str, int]], None] = lambda sizes: None
        """Called when active or large groups pin old segments. The argument maps each such group to the log bytes that it pins."""
        self._is_forked_child = False
        self._on_put = options.on_put
        self._segments = segments
        self._folds = folds
        self._groups: dict[str, GroupLog] = {}
        self._background: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._guard = TailGuard(segments, recovery.position, is_paced=options.threads)
        self._commit = GroupCommit(
            Wal(segments, recovery.position),
            segments,
            retention,
            self.counters,
            guard=self._guard,
            is_timed=options.threads,
            segments_max=options.segments_max,
            post=loop.call_soon_threadsafe,
            synced=self._on_synced,
            failed=self._on_failed,
            background=self._background.put,
            rewrite=self._rewrite,
            held_back=lambda sizes: self.on_held_back(sizes),
            before_first_write=before_first_write,
        )
        self._threads: list[Thread] = []
        if options.threads:
            self._start(self._commit.run, "log")
            self._start(self._run_background, "log-background")

    @staticmethod
    def open(
        directory: str,
        loop: Loop,
        *,
        fresh: bool,
        clean: LogPosition | None = None,
        reached_sequence: int = 0,
        files: Files | None = None,
        options: JournalOptions | None = None,
        rng: Random | None = None,
        before_first_write: Callable[[], None] | None = None,
    ) -> WriteAheadLog:
        """Recovers the log in `directory`. If `fresh` is True, a missing log is created instead of being reported as damage.

        `reached_sequence` is a batch that the log is known to have reached. Only segments before that batch can be ignored as leftovers.

        `before_first_write` is called in the log thread before anything is appended. If it raises an exception, the log fails.

        Raises `DamagedLog`, `NewerFormat` or `OSError`.
        """
        options = options or JournalOptions()
        segments = Segments(files or RealFiles(), directory, options.segment_bytes)
        numbers = segments.numbers()
        if not numbers:
            if not fresh:
                raise DamagedLog(directory, 0, "the log has no segments")
            recovery = create_log(segments, (rng or SystemRandom()).getrandbits(64))
            return WriteAheadLog(segments, recovery, Retention(1), {}, options, loop, before_first_write)
        try:
            reader = _Reader(segments, numbers, clean)
        except DamagedLog:
            if (needed := without_leftovers(segments, numbers, reached_sequence)) == numbers:
                raise
            reader = _Reader(segments, needed, clean)
        return WriteAheadLog(segments, reader.recovery, reader.retention, reader.folds, options, loop, before_first_write)

    def group(self, name: str) -> GroupLog:
        """Returns the group's part of the log. Repeated calls return the same object."""
        assert 0 < len(name.encode()) <= NAME_BYTES_MAX, name
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = GroupLog(self, name, self._folds.pop(name) if name in self._folds else Fold())
        return group

    @property
    def names(self) -> list[str]:
        """The names of all groups that have records in the log or have been passed to `group`."""
        return [*self._groups, *self._folds]

    def put(self, write: QueuedRecord) -> None:
        if self.failed is not None:
            self.counters.refused_count += 1
            return
        self.counters.queued_bytes += len(write.head) + len(write.blob)
        self._commit.queue.put(write)
        if self._on_put is not None:
            self._on_put(self)

    @property
    def segment_count(self) -> int:
        return self._commit.wal.segment - self._commit.retention.oldest + 1

    @property
    def position(self) -> LogPosition:
        """The end of the log."""
        return self._commit.wal.position

    @property
    def sequence(self) -> int:
        """The sequence number of the last durable batch."""
        return self._commit.wal.sequence

    @property
    def is_stopped(self) -> bool:
        """True if this process must not write to the data directory any more."""
        return self.failed is not None or self._is_forked_child

    @property
    def segment_numbers(self) -> range:
        """The numbers of the segments that the next start needs."""
        return range(self._commit.retention.oldest, self._guard.end.segment + 1)

    def segment_path(self, number: int) -> str:
        return self._segments.path(number)

    def check_tail(self) -> bool:
        """Fails the log if its newest segment has been displaced, and returns True if the log still works. This waits for the disk."""
        if self.is_stopped:
            return False
        try:
            self._guard.check()
        except OSError as problem:
            if problem.errno not in SHORTAGES:
                self._commit.fail(problem)
        return self._commit.failure is None

    def verify(self, number: int) -> Steps:
        return verify_segment(self._segments, number, self._guard.end)

    def abandon(self, number: int) -> dict[str, int]:
        """Takes a step towards freeing a damaged segment and all older ones. The caller repeats the call until they are freed.

        Returns the index up to which each group must still compact its log.
        """
        self._commit.damaged = max(self._commit.damaged, number)
        self.put(ABANDON)
        return {
            name: index
            for name, kept in self._commit.retention.groups.copy().items()
            if (index := max([last for segment, last in kept.last_in.copy().items() if segment <= number], default=0))
        }

    def step(self) -> bool:
        """Writes one batch and runs all pending background work. Returns False if there was nothing to do.

        This method is only for a journal without threads.
        """
        busy = self._commit.step(block=False)
        while not self._background.empty():
            job = self._background.get()
            if job is not None:
                self._run_job(job)
                busy = True
        return busy

    def close(self) -> LogPosition | None:
        """Writes the queued records and stops the journal.

        Returns the end position of the log, to be recorded as proof of a clean shutdown, or None if the log has failed.
        """
        if self._is_forked_child:
            self._commit.wal.close()
            return None
        if self._threads:
            self._commit.queue.put(None)
            self._threads[0].join()
            self._background.put(None)
            self._threads[1].join()
            self._threads.clear()
        else:
            while self.step():
                pass
        self._guard.close()
        self._commit.wal.close()
        return None if self._commit.failure is not None else self._commit.wal.position

    def leave_to_parent(self) -> None:
        """Disables all writes in a forked child process, including the writes that `close` would make.

        The child does not inherit the log's threads.
        """
        self._is_forked_child = True

    def _start(self, target: Callable[[], None], name: str) -> None:
        # The callbacks that the thread posts inherit its context, which names the node in log messages and selects their logger.
        thread = Thread(target=copy_context().run, args=(target,), name=name, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _run_background(self) -> None:
        while True:
            job = self._background.get()
            if job is None:
                return
            self._run_job(job)

    def _run_job(self, job: Callable[[], None]) -> None:
        try:
            job()
        except Exception:  # Creating a spare segment or copying records failed. It is retried with the next segment.
            self.counters.background_failed_count += 1

    def _on_synced(self, durable: DurableSerials) -> None:
        for name, (serial, synced) in durable.items():
            self._groups[name].durable(serial, synced)
        self.on_synced()

    def _on_failed(self, problem: LogFailed) -> None:
        self.failed = problem
        self.on_failed(problem)

    def _rewrite(self, groups: list[GroupRetention]) -> None:
        """Starts a background job that copies the entries of idle groups to the end of the log. It runs on the log thread."""
        # If a group writes in the meantime, its version will no longer match the version in this copy.
        copies = [replace(kept, last_in=dict(kept.last_in)) for kept in groups]
        self._background.put(lambda: self._copy_entries(copies))

    def _copy_entries(self, groups: list[GroupRetention]) -> None:
        """Reads the groups' entries, and queues one record for each group. A segment is read only once, however many groups it contains."""
        latest = self._commit.retention.groups
        found: dict[str, dict[int, Entry]] = {kept.name: {} for kept in groups}
        for number in sorted({number for kept in groups for number in kept.last_in}):
            groups = [kept for kept in groups if kept.version == latest[kept.name].version]
            folds = {kept.name: Fold() for kept in groups if number in kept.last_in}
            for body in read_bodies(self._segments, number) if folds else ():
                for record in read_records(body):
                    if record.oldest is None and record.group in folds:
                        folds[record.group].add(record)
            if folds:
                sum(self.verify(number))  # Reading stops at a damaged batch, and an incomplete copy would replace the original.
            for kept in groups:
                if (fold := folds.get(kept.name)) is not None:
                    fold.clip(kept.last_in[number])  # Higher entries of this segment were truncated by a later segment.
                    found[kept.name].update((entry.index, entry) for entry in fold.entries() if entry.index > kept.mark_index)
        for kept in groups:
            if entries := [entry for _, entry in sorted(found.pop(kept.name).items())]:
                self._commit.queue.put(rewritten(kept, pack(entries), entries[0].index, entries[-1].index))


class _Reader:
    """Recovers the log from the given segments, and passes each record to the group that wrote it."""

    def __init__(self, segments: Segments, numbers: list[int], clean: LogPosition | None) -> None:
        self.oldest = 1
        self._segments = segments
        self.folds: dict[str, Fold] = {}
        self.retention = Retention(numbers[0])
        self.recovery = recover_log(segments, numbers, self.replay, clean)
        if numbers[0] > self.oldest:
            raise DamagedLog(segments.path(self.oldest), 0, f"this segment is missing; the oldest existing segment is {numbers[0]}")

    def replay(self, segment: int, body: memoryview) -> None:
        try:
            self._replay(segment, body)
        except ValueError as problem:
            raise DamagedLog(self._segments.path(segment), 0, f"a batch has a valid checksum but cannot be decoded: {problem}") from None

    def _replay(self, segment: int, body: memoryview) -> None:
        for record in read_records(body):
            if record.oldest is not None:
                self.oldest = record.oldest
                continue
            fold = self.folds.get(record.group)
            if fold is None:
                fold = self.folds[record.group] = Fold()
            fold.add(record)
            mark_index = 0 if record.mark is None else unpack_value(Snapshot, record.mark).index
            last = record.last if record.entries else None
            self.retention.of(record.group).note(
                segment, record.mark, mark_index, record.truncate, record.promise, last, len(record.entries)
            )
