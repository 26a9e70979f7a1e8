"""A work queue: jobs go out in the order in which they came, each to one worker, and come back if it is not done.

What is kept of a queue: how many jobs were ever put and how many are done, as the versions of two keys; and for each job its value, how
often it was taken, and, on the lease of the worker that has it, a claim. The rules:
- a job is free while there is no claim to it, so a dead worker's job is back at its old place when its lease ends;
- a job is of the segment that the number of puts before it says, so segments are in order, and within one the revisions are: to find the
  oldest free job is to sort the first segment that has one, however long the queue is;
- of all that wait, for a job or for room, the first looks and the others wait for that one to leave.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import groupby
from types import TracebackType
from typing import NamedTuple, TypeVar

from quorate.cluster.client import Client
from quorate.cluster.client.transaction import exists, value, version
from quorate.cluster.service import commands
from quorate.cluster.service.commands import GetResult, KeyValue, Operation, RangeResult, Text, WatchEvent, absent, prefix, single, to_bytes
from quorate.cluster.service.limits import VALUE_BYTES_MAX
from quorate.cluster.wire.errors import BadRequest, LeaseNotFound, TooLarge, Uncertain
from quorate.primitives.errors import Busy, JobLost, LockLost
from quorate.primitives.interruption import Interruption
from quorate.primitives.locks import TTL_S
from quorate.primitives.places.keys import KeyHold
from quorate.primitives.places.place import Place, Wanted, prefix_of
from quorate.primitives.places.sessions import Session
from quorate.primitives.waiting import change, found_in, key_place, time_limit

SIZE_MAX = 10_000
"""Jobs in a queue, unless it names another bound: all keys are in memory on every node."""
JOB_BYTES_MAX = VALUE_BYTES_MAX - 16_384
"""A job goes to its worker in one reply, together with the keys that belong to it."""
SEGMENT = 32
"""Jobs that are sorted by whoever looks for the oldest. Who puts one while a segment becomes full has to try again."""
PAGE = 100
"""Keys read at once: all of a segment, three for each job, and one of the next."""
IDS_KEPT = 8_192
"""Puts for which the ID of a job is remembered, at least; at most twice as many are."""
IDS_FORGOTTEN = 64
"""At once, so that no put takes long."""

CLAIM = b"\0claim"
TRIES = b"\0tries"
"""Follow a job's key."""

T = TypeVar("T")


class Claim:
    """Says whose a job is, as a key on the lease of the worker's process."""

    def __init__(self, job: bytes, number: int) -> None:
        self.job = job
        self.key = job + CLAIM
        self.value = f"{number:016x}".encode()
        self.session: Session | None = None

    @property
    def left_ms(self) -> int:
        """So long it lasts for certain."""
        return 0 if self.session is None else self.session.lease.left_ms

    def give_up(self) -> None:
        """In the background, whatever has become of the request that made it. A later claim of another is not touched."""
        if self.session is not None:
            self.session.write_later([value(self.key).equals(self.value)], [commands.delete(self.key)])

    async def finish(self, done: bytes) -> bool:
        """Remove the job and count it. False if it may be another's by now."""
        assert self.session is not None, self
        then = [commands.put(done, b""), *(commands.delete(key) for key in (self.job, self.key, self.job + TRIES))]
        is_mine = value(self.key).equals(self.value)
        result = await self.session.write([is_mine], then, [commands.range(*single(self.job))])
        if result is None or result.succeeded:
            return result is not None
        # The job has gone, and nobody else could end it meanwhile: an earlier try had worked, whose reply was lost.
        return self.left_ms > 0 and not found_in(result).items


class Job:
    """`async with` it: it is done when the block ends. If the block raises or is cancelled it is free again, and the error goes on."""

    def __init__(self, queue: "Queue", claim: Claim, items: tuple[KeyValue, ...]) -> None:
        job, claimed, tries = items
        self.value = job.value
        self.attempt = tries.version
        """1 for the first worker that has it, and one more for each that gets it after."""
        self._token = claimed.create_revision
        self._queue = queue
        self._claim = claim
        self._interruption: Interruption | None = None
        assert claim.session is not None, claim
        self._dependents = claim.session.dependents
        self._dependents[self] = None

    def __repr__(self) -> str:
        return f"<Job of {self._queue.name} attempt={self.attempt} {self.value!r:.60}>"

    @property
    def token(self) -> int:
        """Larger than that of each worker that had it before: let resources refuse smaller ones. JobLost if another may have it by now, by
        the clock."""
        if not self._claim.left_ms:
            raise self._loss()
        return self._token

    async def __aenter__(self) -> "Job":
        _ = self.token  # raises JobLost
        self._interruption = Interruption()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        assert self._interruption is not None, self
        if self._interruption.end(error):
            raise self._loss() from error
        if isinstance(error, GeneratorExit):
            return  # the event loop has gone without ending this task: nothing can be awaited
        if error is not None:
            self.give_back()
        elif not await self._finish():
            raise self._loss()

    def cut_off(self) -> None:
        """Its process could not renew the lease."""
        if self._interruption is not None:
            self._interruption.interrupt()

    def give_back(self) -> None:
        """Let another worker have it, at its old place."""
        self._dependents.pop(self, None)
        self._claim.give_up()

    async def _finish(self) -> bool:
        try:
            is_done = await self._claim.finish(self._queue._done)
        except GeneratorExit:
            raise
        except BaseException:
            self.give_back()  # unless it is done
            raise
        self._dependents.pop(self, None)
        return is_done

    def _loss(self) -> JobLost:
        return JobLost(f"queue {self._queue.name}: this process was cut off for {self._queue.ttl:g} s; another worker may have the job")


class Counts(NamedTuple):
    """Of jobs, since there is this queue."""

    put: int
    done: int
    revision: int


class Oldest(NamedTuple):
    """Job that nobody works on, if there is one, and the revision that was looked at."""

    key: bytes | None
    revision: int


class Queue:
    """`put` jobs, and take them with `async for job in queue: async with job: ...`, in as many processes and tasks as need be.

    A job is three log entries: put, taken, done; a worker that has to wait for one costs another. `maxsize`: so many jobs may be not done;
    all that put have to name the same. `ttl`: seconds after which the job of a dead worker is free again."""

    def __init__(self, name: str, *, on: Client | Place, maxsize: int = SIZE_MAX, ttl: float = TTL_S) -> None:
        if maxsize < 1:
            raise BadRequest(f"a queue has room for at least one job, not {maxsize}")
        self.name = name
        self.maxsize = maxsize
        self.ttl = ttl
        self._place = key_place(on)
        self._store = self._place.store
        start = prefix_of("queue", name)
        self._counts = start + b"count/"
        self._done = self._counts + b"done"
        self._put = self._counts + b"put"
        self._ids = start + b"id/"
        self._jobs = start + b"job/"
        self._segment_end = len(self._jobs) + 16
        self._key_end = self._segment_end + 17
        self._known: Counts | None = None
        self._looking = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<Queue {self.name} on {self._place!r}>"

    async def size(self) -> int:
        """Jobs that are not done, whether somebody works on them or not."""
        counts = await self._count()
        return counts.put - counts.done

    # Jobs in

    async def put(self, job: Text, *, id: str = "", timeout: float | None = None) -> None:
        """Once, also if the reply was lost. While the queue is full it waits, for `timeout` seconds, or with 0 not at all; then Busy.

        Uncertain if no answer came in time. To be able to put it again after that, or after a crash, give it an `id`: it is one job, as
        long as fewer than 8,192 others were put in between."""
        data = to_bytes(job)
        if len(data) > JOB_BYTES_MAX:
            raise TooLarge(f"a job of {len(data)} bytes; at most {JOB_BYTES_MAX}")

        async def wait(line: KeyHold) -> bool:
            while not await self._put_now(data, id, line):
                assert self._known is not None, self
                await change(self._store, *single(self._done), self._known.revision, lambda event: True)
            return True

        def full() -> Busy:
            return Busy(f"queue {self.name} is full: {self.maxsize} jobs are not done")

        async with time_limit(self._store.timing, timeout or None, full):
            if not await self._put_now(data, id):
                if timeout == 0:
                    raise full()
                await self._in_line("queue-put", wait)

    async def _put_now(self, data: bytes, id: str, line: KeyHold | None = None) -> bool:
        """False if there is no room."""
        while True:
            counts = self._known
            if counts is None or counts.put - counts.done >= self.maxsize:
                counts = await self._count()
                if counts.put - counts.done >= self.maxsize:
                    return False
            segment = counts.put // SEGMENT
            end = min((segment + 1) * SEGMENT, counts.done + self.maxsize)
            key = self._jobs + f"{segment:016x}/{self._store.rng.getrandbits(64):016x}".encode()
            ids, noting = self._remember(id, segment * SEGMENT // IDS_KEPT) if id else ([], [])
            result = await self._store.transaction(
                [version(self._put).below(end), *(absent(each) for each in ids)],
                [commands.put(self._put, b""), commands.put(key, data), *noting, *(line.removal if line else []), self._count_query],
                [*(commands.get(each) for each in ids), self._count_query],
            )
            self._known = self._counted(found_in(result))
            if result.succeeded:
                if line is not None:
                    line.end()
                return True
            if any(isinstance(each, GetResult) and each.item is not None for each in result.results):
                return True

    def _remember(self, id: str, period: int) -> tuple[list[bytes], list[Operation]]:
        """The keys under which an ID may be noted, and how to note it."""
        now, before = (self._ids + f"{number:016x}/".encode() for number in (period, max(0, period - 1)))
        key = now + id.encode()
        return [key, before + id.encode()], [commands.put(key, b""), commands.delete_range(self._ids, before, limit=IDS_FORGOTTEN)]

    # Jobs out

    def __aiter__(self) -> "Queue":
        return self

    async def __anext__(self) -> Job:
        return await self.get()

    async def get(self, *, timeout: float | None = None) -> Job:
        """The oldest job that nobody works on; it is this process's until it is done, or given back. Busy after `timeout` seconds without
        one, with 0 at once."""

        def empty() -> Busy:
            return Busy(f"queue {self.name} has no job that nobody works on")

        if timeout == 0:
            while (first := await self._oldest()).key is not None:
                if (job := await self._take(first.key)) is not None:
                    return job
            raise empty()
        async with time_limit(self._store.timing, timeout, empty), self._looking:  # the tasks of one process do not compete
            first = await self._oldest()
            job = None if first.key is None else await self._take(first.key)
            return job or await self._in_line("queue-get", self._wait)

    async def _wait(self, line: KeyHold) -> Job:
        while True:
            first = await self._oldest()
            if first.key is None:
                await change(self._store, *prefix(self._jobs), first.revision, self._may_be_free)
            elif (job := await self._take(first.key, line)) is not None:
                return job

    def _may_be_free(self, event: WatchEvent) -> bool:
        """A new job, or the end of a claim."""
        rest = event.key[self._key_end :]
        return rest == (CLAIM if event.current is None else b"")

    async def _oldest(self) -> Oldest:
        start, end = prefix(self._jobs)
        revision = 0
        while True:
            page = await self._store.range(start, end, limit=PAGE, keys_only=True)
            revision = revision or page.revision
            for start, items in groupby(page.items, lambda item: item.key[: self._segment_end]):
                if page.more and page.items[-1].key.startswith(start):
                    break  # the rest of this segment is on the next page
                free: dict[bytes, int] = {}
                for item in items:
                    if len(item.key) == self._key_end:
                        free[item.key] = item.create_revision
                    elif item.key.endswith(CLAIM):
                        free.pop(item.key[: self._key_end], None)
                if free:
                    return Oldest(min(free, key=free.__getitem__), revision)
            if not page.more:
                return Oldest(None, revision)

    async def _take(self, job: bytes, line: KeyHold | None = None) -> Job | None:
        """None if another was faster."""
        claim, tries = Claim(job, self._store.rng.getrandbits(64)), job + TRIES
        whole = commands.range(job, tries + b"\0")
        while True:
            session = claim.session = await self._place.sessions.get(self.ttl)
            note = [commands.put(tries, b""), commands.put(claim.key, claim.value, lease=session.lease.id)]
            try:
                result = await self._store.transaction(
                    [exists(job), absent(claim.key)],
                    [*note, *(line.removal if line else []), whole],
                    [commands.range(*single(claim.key))],
                )
                items = found_in(result).items
                if not result.succeeded:
                    if not items or (items[0].value, items[0].lease) != (claim.value, session.lease.id):
                        return None
                    items = (await self._store.range(job, tries + b"\0")).items  # an earlier try had worked, whose reply was lost
            except LeaseNotFound:
                session.forget()
            except Uncertain:
                continue
            except GeneratorExit:
                raise
            except BaseException:
                claim.give_up()
                raise
            else:
                if line is not None:
                    line.end()
                return Job(self, claim, items) if len(items) == 3 else None  # else the session has ended meanwhile

    # Both

    async def _in_line(self, kind: str, look: Callable[[KeyHold], Awaitable[T]]) -> T:
        """Look when all that came before have left. `look` leaves the line in the transaction in which it gets what it waits for. Nothing
        relies on being alone: who is cut off meanwhile looks on, beside the next one."""
        while True:
            try:
                line = await self._place.enter(Wanted(kind, self.name, self.ttl, None, is_idle=True))
            except LockLost:
                continue  # it was cut off, and has lost its place
            assert isinstance(line, KeyHold), line
            try:
                return await look(line)
            except GeneratorExit:
                raise
            except BaseException:
                self._store.background.start(line.release())
                raise

    @property
    def _count_query(self) -> Operation:
        return commands.range(prefix=self._counts)

    async def _count(self) -> Counts:
        self._known = self._counted(await self._store.range(prefix=self._counts))
        return self._known

    def _counted(self, found: RangeResult) -> Counts:
        versions = {item.key: item.version for item in found.items}
        return Counts(versions.get(self._put, 0), versions.get(self._done, 0), found.revision)
