"""The key layout of a queue:

    count/put, count/done   The versions of these keys count the jobs added and removed. The difference is the queue's size.
    id/PERIOD/ID            Records the idempotency key of a recent job.
    job/JOB                 Holds the job's payload. JOB is a 33-byte name.
    job/JOB NUL tries       The key's version counts how often the job has been taken.
    job/JOB NUL claim       Prevents workers from taking the job. The key is on the worker's lease, or has no lease if the job is delayed.

Safety depends only on those keys: a worker takes a job by writing the job's claim key, if that key does not exist.
The other keys are:

    free/JOB                The index entry of a job that can be taken.
    future/DUE/JOB          The index entry of a delayed job. The value is the error of the job's last attempt.
    held/JOB                The index entry of a job in progress. The key is attached to the worker's lease.
    count/delayed           Changes whenever a job is delayed, so that workers know when to read future/ again.
    returned/JOB            The key's version counts the attempts that were requeued and therefore do not count as failures.
    letter/NUMBER           Holds a dead letter.
    void/LEASE              Keeps a command whose reply was lost from claiming jobs late. The key is attached to that lease.

Each job has exactly one index entry, unless its worker's lease has expired or the job was stored without an index. The counters and
the index are adjacent in the key space, so one small read returns the first free job and shows whether any job is missing from the index
(see Overview).

JOB consists of "n", the job's position and a random number. The position is the version of count/put, read after `put` was called. A put
that begins after another put has returned therefore sorts after that put, and concurrent puts do not conflict (compare Herlihy and Wing,
"Linearizability", 1990, section 4). Jobs from before the index are named "SEGMENT/RANDOM", and ordered by revision in each segment.
"""

from random import Random
from typing import NamedTuple

from quorate.clock import LoopTiming, Timing, unix_ms
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.limits import RANGE_BYTES_MAX
from quorate.cluster.kv_api.queues import CLAIM, NAME_BYTES, QueueKeys
from quorate.cluster.kv_api.results import KeyValue, RangeResult
from quorate.primitives.backends.interface import prefix_of
from quorate.primitives.backends.keys.store import KeyStore

JOB_BYTES_MAX = RANGE_BYTES_MAX - 16_384
"""The maximum size of a job's payload. The limit leaves room for the job's other keys when the job is read, and for the error text when the
job becomes a dead letter.
"""
SEGMENT = 32
"""The maximum number of jobs whose names share their first SEGMENT_BYTES bytes. A scan reads them in one page."""
SEGMENT_BYTES = 16
POSITIONED = b"n"
"""The prefix of the job names that encode a queue position. These names sort after the hexadecimal names that the previous Quorate version
writes.
"""
IDS_KEPT = 8_192
"""A job's idempotency key is remembered for at least this many subsequent puts, and for at most twice as many."""
OVERVIEW_ITEMS = 4
"""The number of keys that are read to build an `Overview`, namely the three counters and the first index entry."""


class Overview(NamedTuple):
    """A summary of a queue at one revision, consisting of the queue's counters and its first index entry."""

    revision: int
    put_count: int
    size: int
    indexed_count: int
    delayed_revision: int
    """The revision at which a job was last delayed, or 0 if none ever was."""
    first_free: KeyValue | None


class Layout(QueueKeys):
    """Names the keys of one queue and builds the writes that several modules need."""

    def __init__(self, name: str) -> None:
        super().__init__(prefix_of("queue", name))
        self.name = name

    @property
    def overview_query(self) -> Operation:
        return commands.range(self.counts, self.ids, limit=OVERVIEW_ITEMS)

    async def read_overview(self, store: KeyStore) -> Overview:
        return self.overview_of(await store.range(self.counts, self.ids, limit=OVERVIEW_ITEMS))

    def overview_of(self, found: RangeResult) -> Overview:
        counts = {item.key: item for item in found.items if item.key.startswith(self.counts)}
        put_count, done_count = (counts[key].version if key in counts else 0 for key in (self.put, self.done))
        return Overview(
            revision=found.revision,
            put_count=put_count,
            size=put_count - done_count,
            indexed_count=found.total - len(counts),
            delayed_revision=counts[self.delayed].mod_revision if self.delayed in counts else 0,
            first_free=next((item for item in found.items if item.key.startswith(self.free)), None),
        )

    def new_jobs(self, position: int, count: int, rng: Random) -> list[bytes]:
        """Returns names for jobs at consecutive positions."""
        return [POSITIONED + f"{each:012x}{rng.getrandbits(80):020x}".encode() for each in range(position, position + count)]

    def insertion(self, job: bytes, value: bytes, due_ms: int | None = None) -> list[Operation]:
        """Returns the writes that add a job."""
        indexing = self.freeing(job) if due_ms is None else self.delaying(job, due_ms, "")
        return [commands.put(self.put, b""), commands.put(self.jobs + job, value), *indexing]

    def freeing(self, job: bytes) -> list[Operation]:
        """Returns the writes that add an unclaimed job to the index of available jobs.

        A job from before the index is not indexed, because its name does not contain its position.
        """
        return [commands.put(self.free + job, b"")] if job.startswith(POSITIONED) else []

    def delaying(self, job: bytes, due_ms: int, error: str) -> list[Operation]:
        """Returns the writes that delay an unclaimed job. A placeholder claim key keeps workers from taking it."""
        return [
            commands.put(self.jobs + job + CLAIM, b"delayed"),
            commands.put(self.due_at(due_ms) + job, error),
            commands.put(self.delayed, b""),
        ]

    def removal(self, job: bytes) -> list[Operation]:
        """Returns the writes that remove an unclaimed job."""
        return [commands.put(self.done, b""), *map(commands.delete, self.job_keys(job))]

    def due_ms_of(self, entry: KeyValue) -> int:
        """Returns the due time of an index entry under future/."""
        return int(entry.key[len(self.future) : -NAME_BYTES - 1], 16)


def now_ms(timing: Timing) -> int:
    """Returns the current time in milliseconds for comparison with due times. This is Unix time, unless a test supplies its own clock."""
    return unix_ms() if isinstance(timing, LoopTiming) else timing.now_ms()


def due_ms_after(timing: Timing, seconds: float) -> int:
    """Returns the due time for a delay of the given number of seconds. One millisecond is added, because the current time is rounded down
    and the delay must not be shortened.
    """
    return now_ms(timing) + round(seconds * 1000) + isinstance(timing, LoopTiming)
