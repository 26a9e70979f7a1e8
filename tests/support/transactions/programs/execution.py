"""Runs one program, and writes what the program observes to the journal."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from typing import Protocol

import httpx
from sqlalchemy import inspect

from quorate import QuorateError, Refused, transactions
from tests.support.transactions.programs.application import INSERT, STACKED, UPDATE, Application, Effect, row
from tests.support.transactions.programs.journal import Event, What
from tests.support.transactions.programs.source import source
from tests.support.transactions.programs.syntax import Api, Kind, Node

FAULT_NOTICE_S = 0.3
"""The time in which the other programs of a batch can reach their own fault statement. They all share one fault."""
RECONNECT_S = 8.0
"""The time after an outage in which a process becomes a worker again and repeats the compensations that have overtaken its steps."""
SERVICE_URL = "http://service.invalid/"
"""The transports pass each request to the service's middleware in memory."""


class Stop(Exception):
    """An ordinary error of the application."""


class SoldOut(Refused):
    """A step's report that it had no effect."""


class Host(Protocol):
    """The process in which a program runs."""

    app: Application
    service: Application

    def schedule_fault(self, kind: str, *, after_s: float) -> float:
        """Arranges a fault, and returns how long the program must wait so that the fault comes `after_s` seconds later."""

    def spawn_in_service(self, work) -> asyncio.Task:
        """Starts a task that inherits nothing from the caller."""

    async def in_thread(self, function: Callable) -> None:
        """Awaits a thread that hands a coroutine function back to the event loop."""


def described(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    mark = "" if not isinstance(error, QuorateError) else " (definite)" if error.definite else " (indefinite)"
    return f"{type(error).__name__}{mark}: {str(error).partition(chr(10))[0]:.240}"


class Run:
    """The part that all APIs share."""

    def __init__(self, host: Host, program: Node, base: int) -> None:
        self.schedule_fault = host.schedule_fault
        self.transactions = {}
        self.received = {}
        self._host, self._program, self._base = host, program, base
        self._record = host.app.record
        self._nodes = {base + node.id: node for node in program.walk()}
        self._acknowledged_ids = [id for id, node in self._nodes.items() if node.kind is Kind.ACK]
        self._objects: dict[int, Effect] = {}

    def _compile(self, api: Api, **names: object) -> Callable:
        names |= {
            "asyncio": asyncio,
            "suppress": suppress,
            "INSERT": INSERT,
            "UPDATE": UPDATE,
            "STACKED": STACKED,
            "row": row,
            "Stop": Stop,
            "SoldOut": SoldOut,
        }
        exec(source(self._program, api, base=self._base), names)
        return names["program"]

    @contextmanager
    def _observed(self, id: int, start: What, end: What) -> Iterator[None]:
        self._record(Event(id, start))
        try:
            yield
        except BaseException as error:
            self._record(Event(id, end, described(error)))
            raise
        self._record(Event(id, end))

    @contextmanager
    def statement(self, id: int) -> Iterator[None]:
        try:
            with self._observed(id, What.STARTED, What.ENDED):
                yield
        finally:
            if id in self.transactions:
                self._record(Event(id, What.REPORTED, self.transactions[id].outcome.value))
        if (node := self._nodes[id]).kind is Kind.SESSION:
            for child in node.children:
                if child.kind is Kind.ADD and inspect(self._objects[self._base + child.id]).pending:
                    self._record(Event(id, What.UNFLUSHED))

    def body(self, id: int):
        if id in self.transactions:
            self._record(Event(id, What.GID, self.transactions[id].gid))
        return self._observed(id, What.BODY_STARTED, What.BODY_ENDED)

    def new_object(self, id: int) -> Effect:
        return self._objects.setdefault(id, Effect(**row(id)))


class AsyncRun(Run):
    async def execute(self, start: asyncio.Barrier) -> None:
        """Receives the messages to acknowledge, waits at the barrier, and runs the program until all its tasks have ended."""
        app = self._host.app
        program = self._compile(Api.ASYNCIO, sleep=asyncio.sleep, transactions=transactions)
        self._tasks: list[asyncio.Task] = []
        async with AsyncExitStack() as consuming:
            for id in self._acknowledged_ids:
                await app.coordinator.send(str(id), None)
                messages = await consuming.enter_async_context(aclosing(app.coordinator.messages(str(id), group="judge")))
                self.received[id] = await anext(messages)
            await start.wait()
            self.spawn(lambda: program(app, self))
            for task in self._tasks:
                await asyncio.gather(task, return_exceptions=True)

    def spawn(self, function: Callable) -> asyncio.Task:
        self._tasks.append(task := asyncio.create_task(function()))
        return task

    def start_rival(self, id: int, name: int) -> None:
        """Lets another process wait for a lock."""
        self._tasks.append(self._host.spawn_in_service(self._host.service.read_as_next_holder(id, name)))

    async def gather(self, *functions: Callable) -> None:
        await asyncio.gather(*map(self.spawn, functions))

    async def task_group(self, *functions: Callable) -> None:
        async with asyncio.TaskGroup() as group:
            for function in functions:
                group.create_task(function())

    async def in_thread(self, function: Callable) -> None:
        # A thread keeps running if the task that awaits it is cancelled.
        await asyncio.shield(self.spawn(lambda: self._host.in_thread(function)))

    def cancel(self, *, after_s: float) -> None:
        def cancel() -> None:
            self._record(Event(self._base, What.FAULT, Kind.CANCEL))
            self._tasks[0].cancel()

        timer = asyncio.get_running_loop().call_later(after_s, cancel)
        self._tasks[0].add_done_callback(lambda _: timer.cancel())

    async def call_service(self, handler: Callable) -> None:
        """Sends an HTTP request that the other service handles with `handler`. Raises an error if the handler does."""
        service = self._host.service

        async def endpoint(scope, receive, send) -> None:
            status = 500
            with suppress(Exception):
                await handler(service)
                status = 200
            await send({"type": "http.response.start", "status": status})
            await send({"type": "http.response.body"})

        async def deliver(request: httpx.Request) -> httpx.Response:
            server = httpx.ASGITransport(transactions.TransactionMiddleware(endpoint, service.coordinator), raise_app_exceptions=False)
            self._tasks.append(serving := self._host.spawn_in_service(server.handle_async_request(request)))
            return await asyncio.shield(serving)

        async with httpx.AsyncClient(transport=httpx.MockTransport(deliver), event_hooks=self._host.app.coordinator.httpx) as client:
            (await client.post(SERVICE_URL)).raise_for_status()
