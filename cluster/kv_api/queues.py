"""The keys of a work queue, and the command that completes and claims its jobs. `primitives/coordination/queue/layout.py` describes what
each key means.
"""

from typing import Final, NamedTuple

from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.decoding import array_of

NAME_BYTES: Final = 33
CLAIM: Final = b"\0claim"
TRIES: Final = b"\0tries"
EXCHANGED_MAX: Final = 32
"""The maximum number of jobs that one command completes, and that it claims. A node applies it without yielding, in about a millisecond."""


class QueueKeys:
    """The keys and key prefixes of the queue whose keys begin with `prefix`."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.counts = prefix + b"count/"
        self.put = self.counts + b"put"
        self.done = self.counts + b"done"
        self.delayed = self.counts + b"delayed"
        self.free = prefix + b"free/"
        self.future = prefix + b"future/"
        self.held = prefix + b"held/"
        self.ids = prefix + b"id/"
        self.jobs = prefix + b"job/"
        self.letters = prefix + b"letter/"
        self.returned = prefix + b"returned/"
        self.void = prefix + b"void/"

    def due_at(self, due_ms: int) -> bytes:
        """Returns the prefix of the index entries of the delayed jobs that are due at this time."""
        return self.future + b"%016x/" % due_ms

    def claim_keys(self, job: bytes) -> tuple[bytes, bytes]:
        """Returns the keys that a job has while a worker holds it."""
        return self.jobs + job + CLAIM, self.held + job

    def job_keys(self, job: bytes) -> tuple[bytes, bytes, bytes]:
        """Returns the keys that a job keeps from one attempt to the next."""
        return self.jobs + job, self.jobs + job + TRIES, self.returned + job


class Demand(NamedTuple):
    """The jobs that a worker process wants to claim."""

    job_count: int = 0
    lease: int = 0
    value: bytes = b""
    """The random value of the claims."""
    now_ms: int = 0
    """The worker's time, which decides whether a delayed job is due."""
    seen_revision: int = 0
    """A revision that the worker has seen. The demand is void if a demand for the same lease has been repeated since."""
    is_repeat: bool = False
    """True if the reply to this demand was lost. The command then claims nothing, and returns the jobs that already have this value."""
    turn: bytes = b""
    """The worker's key in the wait queue, if any. It is deleted together with the first claim."""


class TakenJob(NamedTuple):
    name: bytes
    value: bytes
    attempt: int
    returned_count: int
    """The number of earlier attempts that were requeued."""
    token: int
    last_error: str
    """The error of the previous attempt, if that attempt raised an exception."""


class Exchanged(NamedTuple):
    """The result of `exchange_jobs`."""

    revision: int
    are_completed: tuple[bool, ...]
    taken: list[TakenJob]
    available_count: int | None
    """The number of jobs that are still available, or None if the queue's index needs a repair."""


def exchange_jobs(prefix: bytes, finished: list[tuple[bytes, bytes]], demand: Demand) -> Operation:
    """Returns a command that completes jobs, each given by its name and its claim's value, and then claims the next ones."""
    return codes.EXCHANGE_JOBS, prefix, finished, *demand


def decode_exchanged(data: bytes) -> Exchanged:
    _, revision, are_completed, rows, available_count, *_ = array_of(data)
    taken = [
        TakenJob(name, value, attempt, returned_count, token, error.decode(errors="replace"))
        for name, value, attempt, returned_count, token, error, *_ in rows
    ]
    return Exchanged(revision, are_completed, taken, available_count)
