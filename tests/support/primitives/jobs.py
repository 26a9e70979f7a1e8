"""Workers for tests of queues."""

import pytest

from quorate import Busy, Job, Queue


async def take_all(queue: Queue) -> list[tuple[bytes, int]]:
    """Does every job that can be taken now, and returns the value and attempt of each."""
    done = []
    while True:
        try:
            job = await queue.get(timeout=0)
        except Busy:
            return done
        async with job:
            done.append((job.value, job.attempt))


async def fail(job: Job, message: str = "no address") -> None:
    with pytest.raises(ValueError):
        async with job:
            raise ValueError(message)
