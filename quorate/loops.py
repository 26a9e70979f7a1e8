"""Finds the running event loop, and guesses how a plain function uses an event loop.

A guess considers only the names in the function's own code, so its callers must also handle a wrong guess.

Relies on internals of Python: the names in a function's code, and two error messages of asyncio. This guesses whether a plain function
needs the event loop. Tested by tests/integration/transactions/actions/test_functions.py.
"""

import asyncio

LOOP_NAMES = frozenset({"create_task", "ensure_future", "gather", "get_event_loop", "get_running_loop", "shield", "wrap_future"})
"""The asyncio functions that work only in the event loop's thread."""
RUNNER_NAMES = frozenset({"run", "run_coroutine_threadsafe", "run_until_complete"})
"""The asyncio functions that run a coroutine from outside the event loop."""
NO_LOOP_MESSAGES = ("no running event loop", "There is no current event loop")
"""The prefixes of the RuntimeError messages that asyncio raises when a task or a future is created in a worker thread."""


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Returns the event loop that is running in this thread, or None if there is none."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def runs_coroutines(function: object) -> bool:
    """Returns True if the function appears to run a coroutine to its end, as with `asyncio.run`, instead of returning it."""
    return bool(_names_in(function) & RUNNER_NAMES)


def needs_event_loop(function: object) -> bool:
    """Returns True if the function appears to work only in the thread of a running event loop."""
    names = _names_in(function)
    return bool("run_in_executor" in names or ("asyncio" in names and names & LOOP_NAMES)) and not runs_coroutines(function)


def is_missing_loop_error(error: RuntimeError) -> bool:
    """Returns True if asyncio raised the error because the thread has no event loop."""
    return str(error).startswith(NO_LOOP_MESSAGES)


def _names_in(function: object) -> set[str]:
    return set(getattr(getattr(function, "__code__", None), "co_names", ()))
