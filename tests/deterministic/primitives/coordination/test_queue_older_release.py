"""A queue that release 29d1e7e has stored is delivered whole and in order.

The fixture holds that release's keys, oldest first, after 36 puts: jobs 0 to 27 are done, 28 is running, and 29 was requeued.
"""

import asyncio
import json
from collections import Counter
from pathlib import Path

import pytest

from quorate import InMemoryBackend, ManualClock, Queue
from quorate.cluster.kv_api.commands import put
from quorate.cluster.kv_api.queues import CLAIM
from quorate.primitives.coordination.queue import SEGMENT
from tests.support.clocks import spin
from tests.support.primitives.jobs import fail, take_all

KEYS = json.loads(Path(__file__).with_name("queue_keys_29d1e7e.json").read_text())
PREFIX = b"_quorate/queue/mail\0"


@pytest.fixture
async def stored() -> InMemoryBackend:
    memory = InMemoryBackend(clock=ManualClock())
    lease = await memory.store.lease(ttl=10)
    for each in KEYS:
        await memory.store.transaction([], [put(each["key"], each["value"], lease=lease.id * each["leased"])] * each["version"])
    return memory


async def job_keys(memory: InMemoryBackend) -> list[bytes]:
    return [item.key for item in (await memory.store.range(prefix=PREFIX + b"job/")).items]


async def test_stored_jobs_come_out_in_order_and_before_new_ones(stored: InMemoryBackend) -> None:
    queue = Queue("mail", on=stored)
    await queue.put("again", id="order/35")
    await queue.put("new")

    assert 9 == await queue.size()
    assert [(b"job 29", 2), *((b"job %d" % number, 1) for number in range(30, 36)), (b"new", 1)] == await take_all(queue)
    waiting = asyncio.create_task(queue.get())
    await spin()
    await stored.store.leases[0].revoke()
    assert (b"job 28", 2) == ((await waiting).value, waiting.result().attempt)


async def test_stored_jobs_are_retried_and_become_dead_letters(stored: InMemoryBackend) -> None:
    queue = Queue("mail", on=stored, max_attempts=2)
    await fail(await queue.get())
    await fail(await queue.get())

    assert [b"job 29"] == [letter.value for letter in await queue.dead_letters()]
    assert 5 == len(await take_all(queue))
    stored.store.timing.advance(1)
    assert [(b"job 30", 2)] == await take_all(queue)


async def test_new_jobs_have_the_keys_that_older_workers_expect(stored: InMemoryBackend) -> None:
    [length] = {len(key) for key in await job_keys(stored) if key.count(0) == 1}
    memory = InMemoryBackend()
    queue = Queue("mail", on=memory)
    await asyncio.gather(queue.put("later", delay=60), *(queue.put("now") for _ in range(100)))
    keys = await job_keys(memory)

    assert [length] * 101 == [len(key) for key in keys if key != keys[0] + CLAIM]
    assert max(Counter(key[: length - 17] for key in keys).values()) <= SEGMENT


async def test_a_job_that_an_older_worker_holds_is_skipped_until_it_is_free() -> None:
    memory = InMemoryBackend()
    queue = Queue("mail", on=memory)
    await asyncio.gather(queue.put("1"), queue.put("2"))
    claim = (await job_keys(memory))[0] + CLAIM
    await memory.store.transaction([], [put(claim, "older")])

    assert [(b"2", 1)] == await take_all(queue)
    await memory.store.delete(claim)
    assert [(b"1", 1)] == await take_all(queue)
