"""Cancelling the task that runs a block, from outside, with the semantics of `asyncio.timeout`."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from quorate.timing import Timing, to_ms


class Interruption:
    """Made at the beginning of a block, in its task. `end` must follow the block's last await."""

    def __init__(self, task: "asyncio.Task[object] | None" = None) -> None:
        """`task`: the current one, if the caller has it at hand."""
        task = task or asyncio.current_task()
        assert task is not None, "a block runs in a task"
        self._task = task
        self._cancelling = task.cancelling()
        self._is_interrupted = False
        self._has_ended = False

    def interrupt(self) -> None:
        """From a callback of the event loop, never from the block itself."""
        if not self._is_interrupted and not self._has_ended:
            self._is_interrupted = True
            self._task.cancel()

    def end(self, error: BaseException | None) -> bool:
        """Whether the block ended because of this, and not because of an error of its own or a cancellation by others, which goes on."""
        self._has_ended = True
        if not self._is_interrupted:
            return False
        is_last = self._task.uncancel() <= self._cancelling
        return is_last and (error is None or isinstance(error, asyncio.CancelledError))


@asynccontextmanager
async def time_limit(timing: Timing, timeout: float | None, late: Callable[[], Exception]) -> AsyncIterator[None]:
    """Interrupt the block after so many seconds, as `asyncio.timeout` does, and raise what `late` makes."""
    if timeout is None:
        yield
        return
    interruption = Interruption()
    timer = timing.call_later(to_ms(timeout), interruption.interrupt)
    try:
        yield
    except BaseException as error:
        if interruption.end(error):
            raise late() from None
        raise
    finally:
        timer.cancel()
    interruption.end(None)
