"""An asyncio event loop in virtual time. It runs many simulated processes in one real process, and its behaviour depends only on the seed.

Virtual time is an integer that jumps directly to the next scheduled event. Using an asyncio feature that is not simulated, such as real
sockets, signals, threads or subprocesses, raises an error. Each callback belongs to the simulated process in whose context it was
scheduled. A callback runs only while that process is alive, and is deferred while the process is paused. A crash is therefore immediate,
and no `finally` or `except` block of the killed process ever runs.

Relies on internals of Python: `_set_running_loop`, `_log_destroy_pending`, and the private members of timer handles. This implements an
event loop. Tested by tests/deterministic/testkit/node_simulator/test_loop.py.
"""

import asyncio
from asyncio.events import _set_running_loop
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from itertools import count
from typing import Any, Protocol

from quorate.isolation import simulated_process
from quorate.testkit.engine_simulator.world.schedule import SECOND, Schedule
from quorate.testkit.node_faults.faulty_files import Crash

Factory = Callable[[], asyncio.BaseProtocol]
type Coro[T] = Coroutine[Any, Any, T]

_PROCESS: ContextVar[Process | None] = ContextVar("simulated process", default=None)


class NotSimulated(NotImplementedError):
    """Simulated code used a feature whose outcome is not determined by the seed."""


class Stuck(RuntimeError):
    """No events remain, but the awaited result is not available."""


class Streams(Protocol):
    """The network interface that the event loop uses to implement `create_connection` and `create_server`."""

    async def connect(self, process: Process, factory: Factory, host: str, port: int) -> tuple[asyncio.Transport, asyncio.BaseProtocol]: ...

    def listen(self, process: Process, factory: Factory, host: str, port: int) -> object: ...


class Process:
    """A simulated operating system process. Restarting a program creates a new `Process`."""

    def __init__(self, loop: SimulatedLoop, name: str) -> None:
        self.loop = loop
        self.name = name
        self.alive = True
        self.is_paused = False
        self.context = Context()
        self.context.run(_PROCESS.set, self)
        self.context.run(simulated_process.set, name)
        self.backlog: list[ScheduledCallback] = []
        """The callbacks that became due while the process was paused."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The process's tasks. References to the tasks are kept after the process is killed, so that garbage collection does not run the
        tasks' cleanup code.
        """
        self.work_ns: Callable[[], int] | None = None
        """A function that returns the simulated duration of the next executor call, or None if the process has no executor."""
        self.busy_until = 0
        self.in_thread: Callable[[Callable[[], None]], None] = lambda work: work()
        """Runs an executor call when it is due. A stalled disk postpones the call."""

    def __repr__(self) -> str:
        return f"<Process {self.name}{'' if self.alive else ' dead'}{' paused' if self.is_paused else ''}>"

    def call(self, callback: Callable[..., object], *args: object) -> None:
        """Schedules a callback in this process."""
        self.loop.call_soon(callback, *args, context=self.context)

    def spawn[T](self, work: Coro[T]) -> asyncio.Task[T]:
        """Starts a task in this process."""
        return self.context.run(self.loop.create_task, work)

    def pause(self) -> None:
        """Simulates SIGSTOP. The process's callbacks are deferred until `resume` is called."""
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        backlog, self.backlog = self.backlog, []
        self.loop.ready.extend(backlog)

    def kill(self) -> None:
        """Simulates SIGKILL. None of the process's callbacks runs again."""
        self.alive = False
        self.backlog.clear()


class ScheduledCallback(asyncio.TimerHandle):
    """A scheduled callback. Its `process` is None if the simulator itself scheduled the callback."""

    __slots__ = ("process",)

    def __init__(self, when: float, callback: Callable[..., object], args: tuple[object, ...], context: Context | None) -> None:
        # Skip the base class constructor, which queries the loop's debug mode and stores a traceback.
        self._when, self._callback, self._args, self._cancelled = when, callback, args, False
        self._context = copy_context() if context is None else context
        self.process = self._context.get(_PROCESS)

    def cancel(self) -> None:
        self._cancelled = True
        self._callback, self._args = _nothing, ()

    def run(self) -> None:
        self._context.run(self._callback, *self._args)


def _nothing() -> None: ...


class _Numbered:
    """A mixin that hashes an object by its sequence number. asyncio iterates over sets of tasks and futures, and the iteration order must
    not depend on memory addresses.
    """

    number: int

    def __hash__(self) -> int:
        return self.number


class SimulatedFuture(_Numbered, asyncio.Future[Any]):
    """A future that is hashed by its sequence number."""

    def __init__(self, *, loop: SimulatedLoop) -> None:
        self.number = loop.next_number()
        super().__init__(loop=loop)


class SimulatedTask(_Numbered, asyncio.Task[Any]):
    """A task that is hashed by its sequence number. The owning process holds a reference to the task until the task is done."""

    def __init__(self, coro: Coro[Any], *, loop: SimulatedLoop, name: str | None, context: Context | None) -> None:
        self.number = loop.next_number()
        context = copy_context() if context is None else context
        super().__init__(coro, loop=loop, name=name or f"task {self.number}", context=context)
        process = context.get(_PROCESS)
        owned = loop.world_tasks if process is None else process.tasks
        owned[self] = None
        self.add_done_callback(owned.pop)


class SimulatedLoop(asyncio.AbstractEventLoop):
    """The event loop of a whole simulated cluster. `streams` is its network."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule = schedule
        self.ready: deque[ScheduledCallback] = deque()
        self.processes: list[Process] = []
        self.world_tasks: dict[asyncio.Task[Any], None] = {}
        self.call_count = 0
        self.streams: Streams | None = None
        self.problems: list[str] = []
        """The uncaught exceptions, which indicate bugs in the program under test."""
        self.next_number = count(1).__next__
        self._is_running = False
        self._is_closed = False

    # Time

    @property
    def now_ns(self) -> int:
        return self.schedule.now

    def time(self) -> float:
        return self.schedule.now / SECOND

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> ScheduledCallback:  # type: ignore[override]
        call = ScheduledCallback(0.0, callback, args, context)
        if not self._is_closed:
            self.ready.append(call)
        return call

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # There are no other threads.

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> ScheduledCallback:  # type: ignore[override]
        return self.after(max(0, round(delay * SECOND)), callback, *args, context=context)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> ScheduledCallback:  # type: ignore[override]
        return self.after(max(0, round(when * SECOND) - self.schedule.now), callback, *args, context=context)

    def after(self, delay_ns: int, callback: Callable[..., object], *args: object, context: Context | None = None) -> ScheduledCallback:
        """Schedules a callback to run after `delay_ns` nanoseconds of virtual time."""
        call = ScheduledCallback((self.schedule.now + delay_ns) / SECOND, callback, args, context)
        if not self._is_closed:
            self.schedule.after(delay_ns, self._due, call)
        return call

    def _due(self, call: ScheduledCallback) -> None:
        if not call._cancelled:
            self.ready.append(call)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None: ...

    # Processes

    def process(self, name: str) -> Process:
        """Creates a new process."""
        made = Process(self, name)
        self.processes.append(made)
        return made

    @property
    def current(self) -> Process:
        """The process whose code is currently running."""
        process = _PROCESS.get()
        if process is None:
            raise NotSimulated("this operation must run in a simulated process, but it was called from the simulator's own code")
        return process

    # Running

    def step(self) -> None:
        """Runs one callback, or advances to the next scheduled event."""
        if not self.ready:
            if not self.schedule.step():
                raise Stuck("the simulation cannot continue because no callback is ready and no event is scheduled")
            return
        call = self.ready.popleft()
        process = call.process
        if call._cancelled or (process is not None and not process.alive):
            return
        if process is not None and process.is_paused:
            process.backlog.append(call)
            return
        self.call_count += 1
        try:
            call.run()
        except Crash:
            assert process is not None and not process.alive, f"Crash was raised, but no process was killed: {process}"
        except Exception as error:
            self.call_exception_handler({"message": f"exception in callback {call._callback!r}", "exception": error})

    def run_until_complete[T](self, future: Coro[T] | asyncio.Future[T]) -> T:  # type: ignore[override]
        """Runs events until the future is done. This method is intended for the simulator's own coroutines, not for simulated processes."""
        _set_running_loop(self)
        self._is_running = True
        try:
            task = future if isinstance(future, asyncio.Future) else self.create_task(future)
            while not task.done():
                self.step()
            return task.result()
        finally:
            self._is_running = False
            _set_running_loop(None)

    def close(self) -> None:
        """Kills all processes. Cleanup code that runs in those processes afterwards cannot affect the simulation."""
        self._is_closed = True
        self.ready.clear()
        for process in self.processes:
            process.kill()
        for task in [*self.world_tasks, *(task for process in self.processes for task in process.tasks)]:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with suppress(BaseException):
                if coroutine := task.get_coro():
                    coroutine.close()

    def is_running(self) -> bool:
        return self._is_running

    def is_closed(self) -> bool:
        return self._is_closed

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Records an uncaught exception. "Exception was never retrieved" reports are ignored, because the garbage collector triggers them
        at nondeterministic times.
        """
        if "never retrieved" not in context["message"] and not self._is_closed:
            self.problems.append(f"{context['message']}: {context.get('exception')!r}")

    # Factories for asyncio objects

    def create_future(self) -> asyncio.Future[Any]:
        return SimulatedFuture(loop=self)

    def create_task[T](
        self, coro: Coro[T], *, name: str | None = None, context: Context | None = None, eager_start: bool | None = None
    ) -> asyncio.Task[T]:
        if eager_start:
            raise NotSimulated(f"{coro!r} cannot start eagerly in a simulation; omit eager_start")
        return SimulatedTask(coro, loop=self, name=name, context=context)

    def run_in_executor[T](self, executor: None, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Runs the function without interruption after a simulated delay. Executor calls from the same process run one after another."""
        process = self.current
        if executor is not None or process.work_ns is None:
            raise NotSimulated(f"{process.name} cannot run {func!r} in a thread because the simulated process has no executor")
        future = self.create_future()
        begins = max(self.schedule.now, process.busy_until)
        process.busy_until = begins + process.work_ns()

        def work() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self.after(process.busy_until - self.schedule.now, process.in_thread, work)
        return future

    async def create_connection(self, protocol_factory: Any, host: str, port: int) -> Any:  # type: ignore[override]
        return await self._network.connect(self.current, protocol_factory, host, port)

    async def create_server(self, protocol_factory: Any, hosts: list[str], port: int, *, backlog: int = 100) -> Any:  # type: ignore[override]
        return self._network.listen(self.current, protocol_factory, hosts[0], port)

    @property
    def _network(self) -> Streams:
        if self.streams is None:
            raise NotSimulated(
                "cannot listen or connect because this simulated event loop has no network; set its `streams` attribute first"
            )
        return self.streams


def _not_simulated(name: str) -> Callable[..., Any]:
    def refuse(self: SimulatedLoop, *args: object, **options: object) -> Any:
        raise NotSimulated(f"loop.{name} is not simulated, because its outcome would not be determined by the seed")

    return refuse


for _name in [name for name in vars(asyncio.AbstractEventLoop) if not name.startswith("_") and name not in vars(SimulatedLoop)]:
    setattr(SimulatedLoop, _name, _not_simulated(_name))
