"""One ZooKeeper session on an event loop: its requests, its watches, and how long it is certain to remain valid.

This process treats the session as lost, according to its own clock, before the ensemble can expire the session. Relying on kazoo would be
too late, because kazoo reports an expired session only after it reconnects. Requests are queued here rather than in kazoo, so requests that
are abandoned during an outage are never sent.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

lazy from kazoo.protocol.states import ZnodeStat

from quorate.clock import Cancellable, Timing, sleep, to_ms
from quorate.errors import Unavailable
from quorate.primitives.backends.session_pool import Dependent, SessionPool
from quorate.primitives.backends.zookeeper.client import CLOSE_S_MAX, CONNECT_S_MAX, Operation, ThreadedClient
from quorate.tasks import BackgroundTasks

with suppress(ModuleNotFoundError):  # ZooKeeperBackend reports a missing kazoo when it is created.
    from kazoo.exceptions import ConnectionLoss, KazooException, NoNodeError, OperationTimeoutError, SessionExpiredError, SessionMovedError

    INTERRUPTED = ConnectionLoss, OperationTimeoutError, SessionMovedError
    """The errors after which a request may or may not have been executed. The session may still be valid after such an error."""

RENEWALS_PER_TTL = 3
READER_TTL_S = 10.0
"""The TTL of a session that is used only for reads."""
RETRY_MS = 100
"""The backoff before an interrupted request is retried."""
IN_FLIGHT_MAX = 64
"""The maximum number of requests in flight. It bounds how many requests a renewal or a release has to wait behind."""


class Node(NamedTuple):
    data: bytes
    stat: "ZnodeStat"  # noqa: UP037 - keeps the import lazy


@dataclass(slots=True, eq=False)
class ZooKeeperRequest:
    """A request to ZooKeeper. An exception is stored as the future's result, so that asyncio does not log it if it is never awaited."""

    operation: Operation
    reply: asyncio.Future[Any]

    async def result(self) -> Any:
        """Returns the result or raises the exception. Cancelling the caller does not affect the request."""
        reply = self.reply.result() if self.reply.done() else await asyncio.shield(self.reply)
        if isinstance(reply, Exception):
            raise reply.with_traceback(None)
        return reply


@dataclass(slots=True)
class Watch:
    """The state of a watch on one node, which all watchers of that node in this session share."""

    watchers: dict[asyncio.Event, None] = field(default_factory=dict)
    reading: ZooKeeperRequest | None = None
    """The read request that set the watch. The request's reply remains valid until the watch fires."""
    is_deleted: bool = False


class ZooKeeperSession:
    """A ZooKeeper session, which is shared by all holders and waiters of one backend that have the same TTL."""

    def __init__(self, hosts: str, ttl: float, options: dict[str, Any], timing: Timing) -> None:
        self.timing = timing
        self.background = BackgroundTasks()
        self.dependents: dict[Dependent, None] = {}
        self.own_paths: set[str] = set()
        """The nodes that are known to belong to a holder or waiter of this session."""
        self.is_connected = False
        self.is_closed = False
        """True if the backend was closed, so that waiters must not open another session."""
        self.response_count = 0
        self._error: Exception | None = None
        """The error that ended the session."""
        self._wanted_ttl_ms = self._ttl_ms = to_ms(ttl)
        self._renewed_ms = 0
        self._valid_until_ms = 0
        self._expiry: Cancellable | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._urgent: OrderedDict[ZooKeeperRequest, None] = OrderedDict()
        self._backlog: OrderedDict[ZooKeeperRequest, None] = OrderedDict()
        self._in_flight: set[ZooKeeperRequest] = set()
        self._watches: dict[str, Watch] = {}
        self._loop = asyncio.get_running_loop()
        self._client = ThreadedClient(hosts, ttl, options, timing.now_ms, self)

    # Life cycle

    @property
    def left_ms(self) -> int:
        """The remaining time in milliseconds for which the session is certain to be valid."""
        return 0 if self._error is not None else max(0, self._valid_until_ms - self.timing.now_ms())

    @property
    def assured_ms(self) -> int:
        """The value of `left_ms` just after a renewal, which confirms only the renewal before it. The server may have shortened the TTL."""
        return self._ttl_ms - self._ttl_ms // RENEWALS_PER_TTL

    @property
    def is_usable(self) -> bool:
        return self.left_ms > 0

    async def start(self) -> None:
        """Waits until the server has responded to a first request or the session has expired. Raises TimeoutError or a kazoo error."""
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                await self.request(lambda client: client.sync_async("/"))
        except SessionExpiredError:
            self.retire()
        except BaseException:
            self.retire()
            raise
        else:
            self._renewing = self.background.start(self._renew())
            self._renewing.add_done_callback(lambda _: self.retire())  # The end of the event loop cancels the task.

    def retire(self) -> None:
        self.end(SessionExpiredError())

    def end(self, error: Exception) -> None:
        """Ends the session, fails all pending requests and notifies the dependents.

        ZooKeeper deletes the session's nodes when it learns that the session has closed, or at the latest after the TTL.
        """
        if self._error is not None:
            return
        self._error, self.is_connected = error, False
        if self._expiry is not None:
            self._expiry.cancel()
        self._client.stop()
        for dependent in list(self.dependents):
            dependent.on_session_lost()
        for calls in (self._in_flight, self._urgent, self._backlog):
            for call in calls:
                call.reply.set_result(error)
            calls.clear()
        if self._renewing is not None:
            self._renewing.cancel()

    async def wait_closed(self) -> None:
        await self.background.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * CLOSE_S_MAX):
                await self._client.stopped.wait()

    @contextmanager
    def reading(self) -> Iterator[ZooKeeperSession]:
        """Marks the session as in use for the duration of the `with` block, so that the pool does not close it as idle."""
        reader = _Reader()
        self.dependents[reader] = None
        try:
            yield self
        finally:
            del self.dependents[reader]

    async def _renew(self) -> None:
        """Renews the session with periodic `sync` requests.

        A `sync` goes through the ZooKeeper leader, which is the server that expires sessions. The other servers report session activity to
        the leader every half tick. By the time the leader responds to one `sync`, it has therefore recorded the activity of the previous
        `sync`.
        """
        while self._error is None:
            await sleep(self.timing, self._ttl_ms // RENEWALS_PER_TTL)
            sent_ms = self.timing.now_ms()
            call = self.submit(lambda client: client.sync_async("/"), is_urgent=True)
            if self.is_connected and self.withdraw(call):
                self._send(call)  # The renewal bypasses the queue, so that even a burst of releases does not delay it.
            with suppress(KazooException):
                await call.result()
                self._extend(self._renewed_ms)
                self._renewed_ms = sent_ms

    def _extend(self, heard_ms: int) -> None:
        self._valid_until_ms = max(self._valid_until_ms, heard_ms + self._ttl_ms)
        if self._expiry is None:
            self._watch_expiry()

    def _watch_expiry(self) -> None:
        if self.left_ms > 0:
            self._expiry = self.timing.call_later(self.left_ms, self._watch_expiry)
        else:
            self.retire()

    def on_granted(self, asked_ms: int, granted_ms: int) -> None:
        self._ttl_ms = min(self._wanted_ttl_ms, granted_ms)
        self._renewed_ms = max(self._renewed_ms, asked_ms)
        self._extend(asked_ms)

    def on_connected(self) -> None:
        self.is_connected = self._error is None
        self._send_waiting()

    def on_disconnected(self) -> None:
        self.is_connected = False
        for path in self._watches:
            self.on_changed(path, is_deleted=False)

    # Requests

    def submit(self, operation: Operation, *, is_urgent: bool = False) -> ZooKeeperRequest:
        """Queues a request. The request is sent at most once, and only while the session is connected."""
        call = ZooKeeperRequest(operation, self._loop.create_future())
        if self._error is not None:
            call.reply.set_result(self._error)
        else:
            (self._urgent if is_urgent else self._backlog)[call] = None
            self._send_waiting()
        return call

    def withdraw(self, call: ZooKeeperRequest) -> bool:
        """Removes the request if it has not been sent, and returns whether it was removed."""
        for calls in (self._urgent, self._backlog):
            if call in calls:
                del calls[call]
                return True
        return False

    async def request(self, operation: Operation, *, is_urgent: bool = False) -> Any:
        """Sends an idempotent request and returns its result. kazoo errors propagate to the caller."""
        return await self.finish(self.submit(operation, is_urgent=is_urgent))

    async def finish(self, call: ZooKeeperRequest) -> Any:
        """Waits for the result of a request, and retries the request after a lost connection."""
        while True:
            try:
                return await call.result()
            except INTERRUPTED:
                await sleep(self.timing, RETRY_MS)
            finally:
                self.withdraw(call)
            call = self.submit(call.operation, is_urgent=True)

    async def catch_up(self) -> None:
        """Makes the reads that follow see all writes that have completed. Otherwise, the session's server may lag behind the leader."""
        await self.request(lambda client: client.sync_async("/"))

    async def read(self, path: str) -> Node | None:
        try:
            return Node(*await self.request(lambda client: client.get_async(path)))
        except NoNodeError:
            return None

    def _send_waiting(self) -> None:
        while self.is_connected and len(self._in_flight) < IN_FLIGHT_MAX and (calls := self._urgent or self._backlog):
            self._send(calls.popitem(last=False)[0])

    def _send(self, call: ZooKeeperRequest) -> None:
        self._in_flight.add(call)
        self._client.call(call.operation, partial(self._on_reply, call))

    def _on_reply(self, call: ZooKeeperRequest, reply: object) -> None:
        if call in self._in_flight:
            self._in_flight.remove(call)
            self.response_count += not isinstance(reply, INTERRUPTED)
            call.reply.set_result(reply)
            self._send_waiting()

    # Watches

    async def watch(self, paths: Sequence[str], changed: asyncio.Event) -> list[bool]:
        """Watches the nodes at `paths`, and returns a list that says whether each node exists.

        Until `forget` is called, `changed` is set whenever one of the nodes changes. It can also be set spuriously. No request is sent for
        a node that is already being watched. A deleted path must never be created again.
        """
        for path in paths:
            self._watches.setdefault(path, Watch()).watchers[changed] = None
            self._arm(path)
        return [await self._exists(path) for path in paths]

    def _arm(self, path: str) -> ZooKeeperRequest | None:
        """Sets a watch on the node if necessary. Returns the request that sets the watch, or None if the node has been deleted."""
        watch = self._watches[path]
        if watch.reading is None and not watch.is_deleted:  # `get` is used because `exists` would leave a watch on a deleted node.
            watch.reading = self.submit(lambda client: client.get_async(path, self._client.watcher))
        return None if watch.is_deleted else watch.reading

    async def _exists(self, path: str) -> bool:
        watch = self._watches[path]
        while (reading := self._arm(path)) is not None:
            try:
                await reading.result()
                return True
            except NoNodeError:
                watch.is_deleted = True
            except INTERRUPTED:
                if watch.reading is reading:
                    watch.reading = None
                await sleep(self.timing, RETRY_MS)
        return False

    def is_deleted(self, path: str) -> bool:
        """Returns whether a watched node is known to be deleted."""
        return path in self._watches and self._watches[path].is_deleted

    def forget(self, path: str, changed: asyncio.Event) -> None:
        if (watch := self._watches.get(path)) is not None:
            watch.watchers.pop(changed, None)
            if not watch.watchers:
                del self._watches[path]
                if watch.reading is not None:
                    self.withdraw(watch.reading)

    def on_changed(self, path: str, is_deleted: bool) -> None:
        if (watch := self._watches.get(path)) is not None:
            watch.reading = None
            watch.is_deleted |= is_deleted
            for changed in watch.watchers:
                changed.set()


class _Reader:
    def on_session_lost(self) -> None:
        """Does nothing. A reader needs no notification, because its pending requests fail when the session ends."""


class ZooKeeperSessionPool(SessionPool[ZooKeeperSession]):
    """The pool of ZooKeeper sessions that one backend uses in one event loop."""

    def __init__(self, hosts: str, options: dict[str, Any], timing: Timing) -> None:
        super().__init__(timing, BackgroundTasks())
        self.id = uuid4().hex[:16]
        self.hosts = hosts
        self._options = options

    async def _open(self, ttl: float) -> ZooKeeperSession:
        session = ZooKeeperSession(self.hosts, ttl, self._options, self._timing)
        try:
            await session.start()
        except TimeoutError:
            raise Unavailable(f"ZooKeeper at {self.hosts} is not responding") from None
        return session

    async def any(self) -> ZooKeeperSession:
        """Returns any usable session for reading, and opens one if necessary."""
        return next((session for session in self.sessions if session.is_usable), None) or await self.get(READER_TTL_S)

    async def close(self) -> None:
        sessions = self.drain()
        for session in sessions:
            session.is_closed = True
            session.retire()
        await asyncio.gather(self._background.close(), *(session.wait_closed() for session in sessions))
