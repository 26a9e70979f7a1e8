"""The threads and mailboxes of the synchronous API, from the operating system or from gevent.

Invariant: the event loop has an operating system thread to itself, even under gevent. asyncio tracks the running loop for each such thread,
so every greenlet that shared the thread would appear to run inside the loop.
"""

import asyncio
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Protocol

lazy from gevent import get_hub, spawn
lazy from gevent.event import Event
lazy from gevent.monkey import get_original
lazy from gevent.selectors import GeventSelector

from quorate.errors import BadRequest
from quorate.sync.bridge.loop import BridgeLoop
from quorate.sync.bridge.uwsgi import forks_unsafely, new_loop

IDLE_S = 60.0
"""How long an idle worker thread is kept. Reusing a thread also reuses its thread-local database connections."""

Job = Callable[[], object]

worker_finalizers: list[Job] = []
"""The functions that a worker thread calls just before it ends. They close what the thread has kept in its thread-local state."""


class Mailbox(Protocol):
    """A queue that any thread can write to and that the thread that created it reads."""

    def put(self, item: Any, /) -> None: ...

    def get(self, *, timeout: float | None) -> Any:
        """Returns the oldest item. Raises `queue.Empty` after the timeout."""


class SystemThreads:
    """The threads of the operating system. They are daemon threads, so they never delay interpreter exit."""

    def __init__(self) -> None:
        self.mailbox: Callable[[], Mailbox] = SimpleQueue
        self.system_lock: Callable[[], threading.Lock] = threading.Lock
        """Creates a lock that blocks the operating system thread, even under gevent."""
        self._idle: dict[SimpleQueue[Job], bool] = {}

    def start_loop(self, is_idle: Callable[[], bool]) -> asyncio.AbstractEventLoop:
        """Starts an event loop in a new thread, and returns the loop."""
        # uvloop cannot be used, because its thread pool for host name lookups can hang or crash a forked child. The default loop of
        # Windows lacks `add_reader`, which psycopg needs.
        loop = new_loop(is_idle)
        threading.Thread(target=_run_forever, args=(loop,), name="quorate", daemon=True).start()
        return loop

    def start_worker(self, job: Job) -> None:
        """Runs the job in an idle worker thread or in a new one. The callers limit the number of concurrent jobs."""
        try:
            inbox, _ = self._idle.popitem()
        except KeyError:
            inbox = SimpleQueue()
            threading.Thread(target=self._work, args=(inbox,), name="quorate-worker", daemon=True).start()
        inbox.put(job)

    def _work(self, inbox: SimpleQueue[Job]) -> None:
        while True:
            try:
                inbox.get(timeout=IDLE_S)()
                if forks_unsafely():
                    break
                self._idle[inbox] = True
            except Empty:
                if self._idle.pop(inbox, False):  # Otherwise `start_worker` has just chosen this thread.
                    break
        _finalize_worker()


class GeventThreads(SystemThreads):
    """The threads of a process that gevent has patched. Workers are greenlets, and a waiting greenlet lets the other greenlets run."""

    def __init__(self) -> None:
        self.mailbox = GeventMailbox
        self.system_lock = get_original("_thread", "allocate_lock")
        self._hub = get_hub()

    def start_loop(self, is_idle: Callable[[], bool]) -> asyncio.AbstractEventLoop:
        loops: list[asyncio.AbstractEventLoop] = []
        created = self.system_lock()

        def run() -> None:
            # The threads that code on the loop starts are greenlets of the loop's thread, and run only while the loop waits in gevent. A
            # gevent selector must be created in the thread that uses it.
            try:
                loops.append(BridgeLoop(GeventSelector()))
            finally:
                created.release()
            _run_forever(loops[0])

        created.acquire()
        get_original("_thread", "start_new_thread")(run, ())
        created.acquire()
        return loops[0]

    def start_worker(self, job: Job) -> None:
        def work() -> None:
            job()
            _finalize_worker()

        self._hub.loop.run_callback_threadsafe(spawn, work)


class GeventMailbox:
    def __init__(self) -> None:
        self._hub = get_hub()
        self._items: deque[object] = deque()
        self._has_items = Event()

    def put(self, item: object, /) -> None:
        self._items.append(item)
        self._hub.loop.run_callback_threadsafe(self._has_items.set)

    def get(self, *, timeout: float | None) -> object:
        while not self._items:
            self._has_items.clear()
            # Without a timer, gevent would conclude that nothing can wake this greenlet, and raise LoopExit.
            if not self._has_items.wait(timeout or IDLE_S) and timeout is not None:
                raise Empty
        return self._items.popleft()


def _finalize_worker() -> None:
    for finalize in worker_finalizers:
        finalize()


def _run_forever(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # asyncio stops the loop if a task raises one of these, as it does when an application's function calls sys.exit().
        with suppress(KeyboardInterrupt, SystemExit):
            loop.run_forever()


def threads_in_use() -> type[SystemThreads]:
    """Returns the kind of threads that the application uses. Raises BadRequest under eventlet."""
    if (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_module_patched("threading"):
        return GeventThreads
    if (patcher := sys.modules.get("eventlet.patcher")) is not None and patcher.is_monkey_patched("thread"):
        raise BadRequest("quorate.sync needs an operating system thread, but eventlet has replaced threads; use threads or gevent instead")
    return SystemThreads
