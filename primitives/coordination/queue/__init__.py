"""A work queue with delayed jobs, retries and dead letters. layout.py describes the stored keys and their invariants."""

from quorate.primitives.coordination.queue.dead_letters import DeadLetter
from quorate.primitives.coordination.queue.job import Job
from quorate.primitives.coordination.queue.layout import IDS_KEPT, JOB_BYTES_MAX, SEGMENT
from quorate.primitives.coordination.queue.queue import SIZE_MAX, Queue, QueueStats

__all__ = ["IDS_KEPT", "JOB_BYTES_MAX", "SEGMENT", "SIZE_MAX", "DeadLetter", "Job", "Queue", "QueueStats"]
