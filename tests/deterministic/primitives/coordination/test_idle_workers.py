"""The cost of an idle worker does not depend on how long it waits."""

import asyncio

from quorate import InMemoryBackend, Queue
from quorate.primitives.backends.keys.backend import KeyBackend
from tests.support.primitives.costs import counting_in_memory


async def test_workers_far_back_in_the_queue_do_not_query_its_head() -> None:
    with counting_in_memory() as total:
        first = InMemoryBackend()
        backends = [KeyBackend(first.store) for _ in range(50)]
        working = asyncio.gather(*(Queue("a", on=backend).get() for backend in backends))
        await asyncio.sleep(5)
        before = total.requests
        await asyncio.sleep(40)
        assert before == total.requests
        await asyncio.gather(working, *(Queue("a", on=first).put("job") for _ in backends))
