"""A block finds its own state at its exit, and is cancelled only while a task runs it."""

import asyncio
import gc
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from itertools import count, permutations
from threading import Thread

import pytest

from quorate import BadRequest
from quorate.primitives.blocks import BlockCancellation, Blocks
from tests.support.waiting import until


class Numbered:
    """Numbers its blocks, and records the number that each exit finds."""

    def __init__(self):
        self.blocks, self.numbers, self.ended = Blocks(), count(), []

    def __enter__(self):
        self.blocks.begin(next(self.numbers))

    def __exit__(self, *_):
        self.ended.append(self.blocks.end())

    async def __aenter__(self):
        await asyncio.sleep(0)
        self.__enter__()

    async def __aexit__(self, *_):
        self.__exit__()


def directly(shared):
    with shared:
        yield


def through_a_stack(shared):
    with ExitStack() as stack:
        stack.enter_context(shared)
        yield


def through_a_moved_stack(shared):
    def enter():
        with ExitStack() as stack:
            stack.enter_context(shared)
            return stack.pop_all()

    with enter():
        yield


def through_a_context_manager(shared):
    with contextmanager(directly)(shared):
        yield


def through_a_wrapper(shared):
    class Wrapper:
        def __enter__(self):
            shared.__enter__()

        def __exit__(self, *details):
            shared.__exit__(*details)

    with Wrapper():
        yield


async def async_directly(shared):
    async with shared:
        yield


async def async_through_a_stack(shared):
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(shared)
        yield


async def async_through_a_context_manager(shared):
    async with asynccontextmanager(async_directly)(shared):
        yield


@pytest.mark.parametrize("stream", [directly, through_a_stack, through_a_moved_stack, through_a_context_manager, through_a_wrapper])
def test_interleaved_generators_end_their_own_blocks_in_any_thread(stream):
    for order in permutations(range(3)):
        shared = Numbered()
        streams = [stream(shared) for _ in order]
        for each in streams:
            next(each)
        for number in order:
            thread = Thread(target=next, args=(streams[number], None))
            thread.start()
            thread.join()
        assert list(order) == shared.ended
        assert not shared.blocks


@pytest.mark.parametrize("stream", [async_directly, async_through_a_stack, async_through_a_context_manager])
async def test_interleaved_async_generators_end_their_own_blocks_in_any_task(stream):
    for order in permutations(range(3)):
        shared = Numbered()
        streams = [stream(shared) for _ in order]
        for each in streams:
            await anext(each)
        for number in order:
            await asyncio.ensure_future(anext(streams[number], None))
        assert list(order) == shared.ended


async def test_the_garbage_collector_ends_the_block_of_an_abandoned_generator():
    shared = Numbered()
    cycle = [directly(shared), async_directly(shared)]
    cycle.append(cycle)
    next(cycle[0])
    await anext(cycle[1])
    async with shared:
        del cycle
        gc.collect()
        await until(lambda: len(shared.ended) == 2)

    assert [0, 1, 2] == shared.ended


async def test_explicit_calls_are_matched_by_task_and_leave_other_blocks_alone():
    shared, may_end = Numbered(), [asyncio.Event() for _ in range(2)]

    async def enter():
        await shared.__aenter__()

    async def leave():
        await shared.__aexit__()

    async def use(event):
        await enter()
        await event.wait()
        await leave()

    await asyncio.create_task(enter())
    stream = async_directly(shared)
    await asyncio.ensure_future(anext(stream))
    await asyncio.create_task(leave())
    tasks = [asyncio.create_task(use(event)) for event in may_end]
    await asyncio.sleep(1)
    for event, task in zip(may_end, tasks):
        event.set()
        await task
    await stream.aclose()

    assert [0, 2, 3, 1] == shared.ended
    with pytest.raises(BadRequest, match="was never entered"):
        await leave()


@pytest.mark.parametrize("run", [lambda step: step, asyncio.create_task], ids=["one task", "three tasks"])
async def test_a_manual_exit_that_fits_two_blocks_ends_neither(run):
    shared = Numbered()

    async def enter():
        await shared.__aenter__()

    async def leave():
        await shared.__aexit__()

    for _ in range(2):
        await run(enter())
    with pytest.raises(BadRequest, match="which of 2 open blocks"):
        await run(leave())
    assert [] == shared.ended


@asynccontextmanager
async def one_second():
    cancellation = BlockCancellation()
    asyncio.get_running_loop().call_later(1, cancellation.interrupt)
    try:
        yield
    except BaseException as error:
        if cancellation.end(error):
            raise TimeoutError from None
        raise
    cancellation.end(None)


async def stalling():
    async with one_second():
        yield "first"
        await asyncio.Event().wait()


@pytest.mark.parametrize("pause_s", [0, 5])
@pytest.mark.parametrize("advance", [anext, lambda stream: asyncio.ensure_future(anext(stream, None))], ids=["same task", "new task"])
async def test_a_generator_is_cancelled_where_it_waits_and_its_consumer_never_is(advance, pause_s):
    stream = stalling()
    assert "first" == await advance(stream)
    await asyncio.sleep(pause_s)
    with pytest.raises(TimeoutError):
        await advance(stream)

    assert 0 == asyncio.current_task().cancelling()


async def test_the_task_that_began_a_generator_is_spared_when_another_task_has_taken_it_over():
    stream = stalling()
    await anext(stream)
    other = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(5)

    assert isinstance(other.exception(), TimeoutError)


async def test_the_body_of_a_context_manager_is_part_of_the_block():
    @asynccontextmanager
    async def outer():
        async with one_second():
            yield

    with pytest.raises(TimeoutError):
        async with outer():
            await asyncio.Event().wait()
