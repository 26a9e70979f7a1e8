"""The form of a case, and the functions that repeat and time its two sides."""

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import count
from typing import Any, NamedTuple

from sqlalchemy import create_engine, make_url, text

ROW_COUNT = 10_000
ADD = text("UPDATE account SET balance = balance + 1 WHERE id = :id")
SETTLE_S = 0.03
"""The pause after a side, so that its background work does not slow down the next one."""
numbers = count()

type Side = Callable[[], Any]
"""Performs the operations of a case. A generator is timed only from its first `yield` to its second or to its end."""


class Servers(NamedTuple):
    """The addresses of the servers that a group has asked for."""

    cluster: str
    sql: str = ""
    redis: str = ""
    etcd: str = ""

    def database(self, driver: str = "") -> str:
        """Creates a database with ROW_COUNT accounts and an empty ledger, and returns its URL."""
        server, name = make_url(self.sql), f"bench_{time.time_ns()}"
        with create_engine(server, isolation_level="AUTOCOMMIT").connect() as connection:
            connection.execute(text(f"CREATE DATABASE {name}"))
        url = server.set(database=name)
        with create_engine(url).begin() as connection:
            connection.execute(text("CREATE TABLE account (id int PRIMARY KEY, balance bigint)"))
            connection.execute(text("CREATE TABLE ledger (id int PRIMARY KEY, note text)"))
            connection.execute(text("INSERT INTO account VALUES " + ",".join(f"({id}, 0)" for id in range(ROW_COUNT))))
            connection.execute(text("ANALYZE account" if url.get_backend_name() == "postgresql" else "ANALYZE TABLE account"))
        return url.set(drivername=f"{url.get_backend_name()}+{driver or url.get_driver_name()}").render_as_string(hide_password=False)


class Case(NamedTuple):
    name: str
    peer: str
    count: int
    """The number of operations that each side performs."""
    ours: Side
    theirs: Side


def milliseconds(side: Side) -> float:
    steps = side() if inspect.isgeneratorfunction(side) else None
    if steps:
        next(steps)
    began = time.perf_counter()
    next(steps, None) if steps else side()
    took_s = time.perf_counter() - began
    if steps:
        next(steps, None)
    time.sleep(SETTLE_S)
    return 1000 * took_s


@cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def wait[T](awaitable: Awaitable[T]) -> T:
    """Awaits something on a background loop, which keeps leases and heartbeats alive while the other side has its turn."""

    async def main() -> T:
        return await awaitable

    return asyncio.run_coroutine_threadsafe(main(), _loop()).result()


def repeated(once: Side, count: int, in_flight: int = 1) -> Side:
    """Returns a side that calls a function `count` times, in tasks if it is asynchronous, and in threads otherwise."""

    def thread(_: int = 0) -> None:
        for _ in range(count // in_flight):
            once()

    def threads() -> None:
        with ThreadPoolExecutor(in_flight) as pool:
            list(pool.map(thread, range(in_flight)))

    async def task() -> None:
        for _ in range(count // in_flight):
            await once()

    async def tasks() -> None:
        await asyncio.gather(*(task() for _ in range(in_flight)))

    if inspect.iscoroutinefunction(once):
        return lambda: wait(tasks())
    return thread if in_flight == 1 else threads


def both(name: str, peer: str, count: int, ours: Side, theirs: Side, in_flight: int = 1) -> Case:
    return Case(name, peer, count, repeated(ours, count, in_flight), repeated(theirs, count, in_flight))


def one_row() -> dict[str, int]:
    return {"id": next(numbers) % ROW_COUNT}
