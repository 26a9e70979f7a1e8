"""A single connection to a Redis server that sends the requests of all locks in batches.

The connection uses the settings of the application's client but is not part of that client's pool, so locks and the application cannot
starve each other. Any request can be sent more than once, so requests must be idempotent.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from hashlib import sha1
from itertools import chain, islice
from typing import Any, NamedTuple

lazy from redis.asyncio.connection import AbstractConnection

from quorate.clock import Cancellable, Timing
from quorate.errors import Forbidden, QuorateError, Unavailable, own_refusal
from quorate.primitives.backends.redis.admission import Admission
from quorate.tasks import BackgroundTasks

with suppress(ModuleNotFoundError):  # RedisBackend reports a missing redis-py when it is created.
    from redis import exceptions
    from redis.asyncio.retry import Retry
    from redis.backoff import NoBackoff

BATCH_COUNT_MAX = 128
"""The maximum number of requests in a batch. Redis runs a full batch in a few milliseconds, so a burst of requests cannot delay a renewal
for long.
"""
SOCKET_TIMEOUT_S = 5.0
"""The socket timeout to use if the application's client sets none. Without a timeout, a dead connection would never be replaced."""
IDLE_MS_MIN = 50
IDLE_MS_MAX = 10_000
"""The bounds on how long an idle connection stays open.

Within these bounds, the idle timeout equals the time since the pipeline was created, so a pipeline that is used only briefly closes its
connection quickly. A program that creates a client for each request therefore does not accumulate connections.
"""


class Priority(IntEnum):
    """The order in which waiting requests are sent."""

    HOLDER = 0
    WAITER = 1
    NEWCOMER = 2


@dataclass(slots=True, eq=False)
class Request:
    command: tuple[str | int, ...]
    priority: Priority = Priority.NEWCOMER
    script: str = ""
    """The source of the script, if the command is EVALSHA."""
    key: str = ""
    """The key that determines which Redis Cluster node receives the command."""
    is_asking: bool = False
    """True if the command is being resent after an ASK redirection from Redis Cluster."""
    sent_ms: int | None = None
    """The time at which the request was first sent, or None if it has not been sent."""
    run_count: int = 0
    """An upper bound on the number of times that the server has run the command."""
    joining_ttl_ms: int = 0
    """The contender's TTL if the command joins a queue. Such a command is sent only if `Admission` has no objection."""

    @classmethod
    def of_script(cls, script: str, keys: list[str], *arguments: str | int, priority: Priority = Priority.NEWCOMER) -> Request:
        return cls(("EVALSHA", _digest(script), len(keys), *keys, *arguments), priority, script, keys[0])


class OpenConnection(NamedTuple):
    connection: "AbstractConnection"  # noqa: UP037 - keeps the import lazy
    policy: Retry
    closer: AsyncGenerator[None]


class Pipeline:
    """Sends requests in batches over a connection that is opened on demand.

    A pipeline belongs to one event loop, and runs a background task only while it has work to do.
    """

    def __init__(
        self,
        new_connection: Callable[[], AbstractConnection],
        timing: Timing,
        background: BackgroundTasks,
        on_refused: Callable[[str], None],
    ) -> None:
        """Initializes the pipeline. If the server refuses INFO, `on_refused` is called with the reason."""
        self._on_refused = on_refused
        self.new_connection = new_connection
        self.response_count = 0
        self._timing = timing
        self._background = background
        self._backlog: list[dict[Request, asyncio.Future[Any]]] = [{} for _ in Priority]
        self._created_ms = timing.now_ms()
        self._sending: asyncio.Task[None] | None = None
        self._open: OpenConnection | None = None
        self._idle: Cancellable | None = None
        self._admission = Admission()

    async def call(self, request: Request) -> Any:
        """Sends a request and returns the reply, or raises the redis-py error. A request that is cancelled while queued is not sent."""
        reply = self._backlog[request.priority][request] = asyncio.get_running_loop().create_future()
        if self._sending is None:
            self._start(self._send())
        try:
            return await reply
        finally:
            self._backlog[request.priority].pop(request, None)

    async def primaries(self) -> list[Pipeline]:
        """Returns this pipeline, whose server has all keys. A `ClusterRouter` returns several."""
        return [self]

    async def close(self) -> None:
        """Closes the connection unless it is in use."""
        if self._sending is None:
            await asyncio.wait([self._start(self._disconnect())])

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        if self._idle is not None:
            self._idle.cancel()
        self._sending = self._background.start(work)
        self._sending.add_done_callback(self._on_ended)
        return self._sending

    def _on_ended(self, _: asyncio.Task[None]) -> None:
        self._sending = None
        if any(self._backlog):
            self._start(self._send())
        elif self._open is not None:
            idle_ms = min(max(IDLE_MS_MIN, self._timing.now_ms() - self._created_ms), IDLE_MS_MAX)
            self._idle = self._timing.call_later(idle_ms, lambda: self._start(self._disconnect()))

    async def _send(self) -> None:
        try:
            if self._open is None:
                new = self.new_connection()
                self._open = OpenConnection(new, prepare_connection(new), _closing(new))
                await anext(self._open.closer)
            connection, policy, _ = self._open
            while not is_cancelled() and any(self._backlog):
                await policy.call_with_retry(lambda: self._send_batch(connection), lambda *_: connection.disconnect(nowait=True))
        except Exception as error:
            self._fail_all(error)
            await self._disconnect()
        except asyncio.CancelledError:
            await self._disconnect()  # Replies may still be in flight.
            raise

    async def _disconnect(self) -> None:
        if (opened := self._open) is not None:
            self._open = None
            await opened.closer.aclose()

    async def _send_batch(self, connection: AbstractConnection) -> None:
        if connection.is_connected:
            # An error here may mean only that the connection was stale.
            with suppress(exceptions.ConnectionError, exceptions.TimeoutError):
                if not await connection.can_read():
                    return await self._exchange(connection)
            await connection.disconnect(nowait=True)
        self._admission.expires_ms = 0  # The server may have restarted.
        try:
            await connection.connect()  # type: ignore[no-untyped-call]
            await self._exchange(connection)
        except exceptions.AuthenticationError as error:  # The retry policy would mistake this error for a lost connection.
            self._fail_all(error)
            await connection.disconnect(nowait=True)

    async def _exchange(self, connection: AbstractConnection) -> None:
        batch = await self._admitted(connection, list(islice(chain(*self._backlog), BATCH_COUNT_MAX)))
        if not batch:
            return
        now_ms, commands = self._timing.now_ms(), list[tuple[str | int, ...]]()
        for request in batch:
            request.sent_ms = now_ms if request.sent_ms is None else request.sent_ms
            request.run_count += 1
            commands += [("ASKING",), request.command] if request.is_asking else [request.command]
        await connection.send_packed_command(connection.pack_commands(commands))
        unknown: dict[str, list[Request]] = {}
        is_replica = False
        for request in batch:
            if request.is_asking:
                await read_reply(connection)
            reply = await read_reply(connection)
            self.response_count += 1
            if isinstance(reply, exceptions.NoScriptError | exceptions.AskError | exceptions.TryAgainError | exceptions.ClusterDownError):
                request.run_count -= 1
            is_replica |= isinstance(reply, exceptions.ReadOnlyError)
            if isinstance(reply, exceptions.NoScriptError):
                unknown.setdefault(request.script, []).append(request)
            else:
                self._settle(request, reply)
        for script, requests in unknown.items():  # These requests stay in the backlog for the next batch.
            await connection.send_command("SCRIPT", "LOAD", script)
            if isinstance(reply := await read_reply(connection), Exception):
                for request in requests:
                    self._settle(request, reply)
        if is_replica:
            await connection.disconnect(nowait=True)  # After a failover, the host name may resolve to the new primary.

    async def _admitted(self, connection: AbstractConnection, batch: list[Request]) -> list[Request]:
        """Answers the requests to join that the server must not get, and returns the requests that are still to be sent."""
        joining = [request for request in batch if request.joining_ttl_ms]
        if joining and self._timing.now_ms() >= self._admission.expires_ms:
            await connection.send_command("INFO")
            info = await read_reply(connection)
            self._admission.update("" if isinstance(info, Exception) else text(info), self._timing.now_ms())
            if isinstance(info, Exception):
                self._on_refused(f"INFO was refused: {info}")
        now_ms = self._timing.now_ms()
        for request in joining:
            if objection := self._admission.objection(request.joining_ttl_ms, now_ms):
                self._settle(request, objection)
        return [request for request in batch if request in self._backlog[request.priority]]

    def _settle(self, request: Request, reply: object) -> None:
        future = self._backlog[request.priority].pop(request, None)
        if future is None or future.done():
            return
        if isinstance(reply, Exception):
            future.set_exception(reply)
        else:
            future.set_result(reply)

    def _fail_all(self, error: Exception) -> None:
        for request in list(chain(*self._backlog)):
            self._settle(request, error)


async def _closing(connection: AbstractConnection) -> AsyncGenerator[None]:
    """Closes the connection when this generator is closed.

    `asyncio.run` closes all remaining generators on exit, so no background task is needed to clean up an idle connection.
    """
    try:
        yield
    finally:
        await connection.disconnect(nowait=True)


def prepare_connection(connection: AbstractConnection) -> Retry:
    """Sets timeouts on the connection, disables the connection's built-in retries, and returns its original retry policy."""
    connection.socket_timeout = connection.socket_timeout or SOCKET_TIMEOUT_S
    connection.socket_connect_timeout = connection.socket_connect_timeout or SOCKET_TIMEOUT_S
    policy: Retry = connection.retry
    connection.retry = Retry(NoBackoff(), 0)
    return policy


async def read_reply(connection: AbstractConnection, **options: Any) -> Any:
    """Returns the next reply, which may be an error that the server has sent."""
    try:
        return await connection.read_response(**options)
    except exceptions.ResponseError as error:
        return error


def is_cancelled() -> bool:
    """Returns whether the current task has been cancelled. redis-py can swallow a cancellation while it connects or writes."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def translate_error(server: str, error: Exception) -> QuorateError:
    """Translates a redis-py error into a `QuorateError` that distinguishes a rejection from an outage and suggests a remedy."""
    message = re.sub(r" script: ([0-9a-f]{40}, )?on @.*", "", str(error))  # The position in the script does not help the user.
    if isinstance(error, exceptions.AuthenticationError):
        return Forbidden(f"{server} rejected the user name or password: {message}")
    # Before Redis 7, every error inside a script has the code ERR.
    if isinstance(error, exceptions.NoPermissionError) or "user executing the script" in message or "ACL failure" in message:
        return Forbidden(f"{server} denied a permission that locks need: {message}; see the ACL rules in docs/guides/lock-backends.md")
    if isinstance(error, exceptions.ReadOnlyError) or "READONLY" in message:
        return own_refusal(f"{server} is a read-only replica (READONLY); connect to the primary to use locks: {message}")
    if isinstance(error, exceptions.OutOfMemoryError) or "OOM" in message:
        return own_refusal(f"{server} is out of memory (OOM): {message}")
    if "unknown command" in message.lower():
        return Forbidden(f"{server} does not support a command that locks require (for example, EVALSHA or SCRIPT LOAD): {message:.100}")
    if isinstance(error, exceptions.ClusterCrossSlotError | exceptions.AskError):
        return own_refusal(f"{server} is a node of a Redis Cluster; pass a redis.asyncio.RedisCluster to RedisBackend: {message}")
    if isinstance(error, exceptions.ClusterDownError | exceptions.TryAgainError | exceptions.BusyLoadingError):
        return Unavailable(f"{server} is not ready: {message}")
    if isinstance(error, exceptions.ResponseError | exceptions.DataError) or "max number of clients" in message:
        return own_refusal(f"{server} rejected the request: {message}")
    return Unavailable(f"{server} is not responding: {message or type(error).__name__}")


def text(value: str | bytes) -> str:
    """Returns a reply as a string. A client returns strings if it has `decode_responses`, and bytes otherwise."""
    return value if isinstance(value, str) else value.decode()


@cache
def _digest(script: str) -> str:
    return sha1(script.encode(), usedforsecurity=False).hexdigest()
