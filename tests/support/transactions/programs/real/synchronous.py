"""The application and the execution of programs in the synchronous API, where threads take the place of tasks."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, as_completed, wait
from contextlib import ExitStack, closing, suppress
from contextvars import Context, copy_context

import httpx

from quorate.sync import Lock, RateLimiter, transactions
from tests.support.transactions.programs.application import (
    ALL_IDS,
    CONFIRM,
    DELETE,
    INSERT,
    LOCK_TTL_S,
    OWNED,
    RETRIES,
    UPDATE,
    Application,
    row,
)
from tests.support.transactions.programs.execution import SERVICE_URL, Run
from tests.support.transactions.programs.journal import Event, What
from tests.support.transactions.programs.syntax import IDS_MAX, Api, Kind


class SyncApplication(Application):
    def _declare_actions(self) -> None:
        @self.coordinator.action(**RETRIES)
        def book(id, undo_s):
            body = self._next_body(id)
            return body() if body else self.ask_airline(id, takes_s=0)

        @book.confirm
        def confirm(id, undo_s):
            self.record(Event(id, What.CONFIRMED))

        book.cancel(self.compensate)
        self.book, self.reserve = book, self._declare_tcc()

    def _declare_tcc(self) -> Callable:
        reserve = self.shop.action(self.hold)
        reserve.confirm(self.ship)
        reserve.cancel(self.release)
        return reserve

    def hold(self, session, id, undo_s):
        session.execute(INSERT, row(id, owner=id))
        self._next_body(id)(session)

    def ship(self, session, id, undo_s):
        session.execute(CONFIRM, row(id))

    def release(self, session, id, undo_s):
        self.compensate(id, undo_s)
        for (owned,) in session.execute(OWNED, row(id)):
            session.execute(DELETE, row(owned))

    def compensate(self, id, undo_s):
        self.record(Event(id, What.COMPENSATING))
        time.sleep(undo_s)
        with self.stock.engine.connect() as connection:
            self._compensated(id, connection.scalars(ALL_IDS))

    def ask_airline(self, id: int, *, takes_s: float) -> None:
        time.sleep(takes_s)
        self.record(Event(id, What.BOOKED))

    def lock(self, name: int) -> Lock:
        return Lock(f"lock-{name}", on=self.client, ttl=LOCK_TTL_S)

    def read_as_next_holder(self, id: int, name: int) -> None:
        seen = []
        with self.lock(name):
            for database in self.databases.values():
                with database.engine.connect() as connection:
                    seen += connection.scalars(ALL_IDS)
        self._record_rows(id, What.NEXT_HOLDER, seen)

    def exceed_rate_limit(self) -> None:
        limiter = RateLimiter("airline", rate="1/hour", burst=1)
        limiter.require()
        limiter.require()

    def update_locked_row(self, id: int) -> None:
        """Runs two detached transactions, of which the second is refused the row that the first has locked."""
        with transactions.detached(), self.coordinator.begin():
            with self.stock.session() as session:
                session.execute(INSERT, row(id))
            with transactions.detached(), self.coordinator.begin(), self.stock.session() as session:
                session.execute(UPDATE, row(id, owner=id))

    def insert_on_engine(self, database: str, id: int) -> None:
        with self.databases[database].engine.begin() as connection:
            connection.execute(INSERT, row(id))

    def run_thread(self, function: Callable) -> object:
        return function()


class SyncRun(Run):
    """Mirrors `AsyncRun`."""

    def execute(self, start: threading.Barrier) -> None:
        app = self._host.app
        program = self._compile(Api.SYNC, sleep=time.sleep, transactions=transactions)
        self._futures: list[Future] = []
        with ExitStack() as consuming, ThreadPoolExecutor(IDS_MAX) as self._threads:
            for id in self._acknowledged_ids:
                app.coordinator.send(str(id), None)
                self.received[id] = next(consuming.enter_context(closing(app.coordinator.messages(str(id), group="judge"))))
            start.wait()
            self.spawn(lambda: program(app, self))
            for future in self._futures:
                wait([future])

    def spawn(self, function: Callable) -> Future:
        self._futures.append(future := self._threads.submit(copy_context().run, self._host.app.run_thread, function))
        return future

    def start_rival(self, id: int, name: int) -> None:
        Context().run(self.spawn, lambda: self._host.service.read_as_next_holder(id, name))

    def gather(self, *functions: Callable) -> None:
        """Raises the first error at once, while the other threads keep running."""
        for future in as_completed(list(map(self.spawn, functions))):
            future.result()

    def task_group(self, *functions: Callable) -> None:
        for future in wait(list(map(self.spawn, functions))).done:
            future.result()

    def in_thread(self, function: Callable) -> None:
        self.spawn(function).result()

    def cancel(self, *, after_s: float) -> None:
        """Imitates Ctrl-C between two statements."""
        time.sleep(after_s)
        self._record(Event(self._base, What.FAULT, Kind.CANCEL))
        raise KeyboardInterrupt

    def call_service(self, handler: Callable) -> None:
        service = self._host.service

        def endpoint(environment, start_response) -> list[bytes]:
            status = "500 Internal Server Error"
            with suppress(Exception):
                handler(service)
                status = "200 OK"
            start_response(status, [])
            return [b"done"]

        def serve(request: httpx.Request) -> httpx.Response:
            response = httpx.WSGITransport(transactions.TransactionMiddleware(endpoint, service.coordinator)).handle_request(request)
            return httpx.Response(response.status_code, headers=response.headers, content=response.read())

        transport = httpx.MockTransport(lambda request: Context().run(self.spawn, lambda: serve(request)).result())
        with httpx.Client(transport=transport, event_hooks=self._host.app.coordinator.httpx) as client:
            client.post(SERVICE_URL).raise_for_status()
