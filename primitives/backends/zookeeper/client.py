"""Runs a kazoo client in a dedicated thread, and delivers its results and events to an event loop.

No kazoo call runs on the event loop, because even kazoo's asynchronous calls can block. Only kazoo's public names are used. kazoo does
not expose the session timeout that the server has granted. This module therefore reads the timeout from the server's first message, by
wrapping the socket that kazoo's handler creates.

Relies on internals of kazoo: its use of `recv`, which reveals the granted session timeout, and of the handler's `select` to await a
handshake. After a change: `BadRequest`; a longer wait for a silent server is noticed only by the test. Tested by
tests/full/primitives/backends/test_zookeeper_sessions.py.
"""

import asyncio
import atexit
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from threading import Thread, Timer
from typing import Any, Protocol

lazy from kazoo.client import KazooClient
lazy from kazoo.exceptions import AuthFailedError, SessionExpiredError
lazy from kazoo.handlers.threading import SequentialThreadingHandler
lazy from kazoo.interfaces import IAsyncResult
lazy from kazoo.protocol.states import EventType, KazooState, KeeperState, WatchedEvent

from quorate.errors import BadRequest
from quorate.primitives.backends.zookeeper.access import default_acl

CONNECT_S_MAX = 10.0
"""An ensemble that does not respond for this long counts as unreachable."""
CLOSE_S_MAX = 1.0
"""How long to wait for the server to confirm that a session is closed. The socket is then shut down, which stops kazoo's threads."""
LOOP_CHECK_S = 5.0
"""The interval at which an idle client thread checks whether its event loop has been closed."""
RECONNECT = {"max_tries": -1, "delay": 0.1, "max_delay": 1.0}
"""The default `connection_retry` option. kazoo's default backoff grows to an hour, which is longer than any session timeout."""
CONNECT_RESPONSE = struct.Struct("!iii")
"""The beginning of the server's first message: its length, the protocol version, and the session timeout in milliseconds."""

type Operation = Callable[[KazooClient], IAsyncResult[Any]]
"""A function that makes one asynchronous kazoo call."""


class Listener(Protocol):
    """Receives the events of a ThreadedClient. Its methods are called on the event loop."""

    def on_granted(self, asked_ms: int, granted_ms: int) -> None:
        """Called when the server accepts a connection. Receives the time at which the connection was opened (`asked_ms`) and the session
        timeout (`granted_ms`).
        """

    def on_connected(self) -> None: ...

    def on_disconnected(self) -> None:
        """Called when the connection and all its watches are lost. The session may still be alive."""

    def on_changed(self, path: str, is_deleted: bool) -> None: ...

    def end(self, error: Exception) -> None:
        """Called when the session has ended or the client cannot be started."""


class ThreadedClient:
    def __init__(self, hosts: str, ttl: float, options: dict[str, Any], now_ms: Callable[[], int], listener: Listener) -> None:
        self._loop = asyncio.get_running_loop()
        self._listener = listener
        self._now_ms = now_ms
        self._operations: SimpleQueue[tuple[Operation, Callable[[Any], None]] | None] = SimpleQueue()
        self._is_granted = False
        self.stopped = asyncio.Event()
        """Set when kazoo's threads have ended."""
        Thread(target=self._run, args=(hosts, ttl, options), name="quorate-zookeeper", daemon=True).start()

    def call(self, operation: Operation, on_reply: Callable[[Any], None]) -> None:
        """Runs an operation in the client's thread. `on_reply` is called on the event loop with the result or the exception."""
        self._operations.put((operation, on_reply))

    def stop(self) -> None:
        self._operations.put(None)

    # The remaining methods run in other threads.

    def watcher(self, event: WatchedEvent) -> None:
        """Forwards a watch event to the listener. Pass this method as the `watch` argument of kazoo's calls."""
        if event.path is not None:
            self._call_on_loop(self._listener.on_changed, event.path, event.type == EventType.DELETED)

    def _run(self, hosts: str, ttl: float, options: dict[str, Any]) -> None:
        try:
            threads = options.get("handler") or SequentialThreadingHandler()
            handler = TappedHandler(threads, self._now_ms, self._on_granted)
            defaults = {"connection_retry": RECONNECT, "default_acl": default_acl(options)}
            client = KazooClient(hosts, timeout=ttl, **{**defaults, **options, "handler": handler})
            client.add_listener(partial(self._on_state, client))
            try:
                client.start_async()
                atexit.unregister(threads.stop)  # Otherwise kazoo would stop before quorate.sync has released its locks at exit.
                self._serve(client)
            finally:
                deadline = Timer(CLOSE_S_MAX, handler.abort)
                deadline.start()
                client.stop()
                client.close()
                deadline.cancel()
        except Exception as error:
            self._call_on_loop(self._listener.end, error)
        finally:
            self._call_on_loop(self.stopped.set)

    def _serve(self, client: KazooClient) -> None:
        while not self._loop.is_closed():
            with suppress(Empty):
                if (next_call := self._operations.get(timeout=LOOP_CHECK_S)) is None:
                    return
                operation, on_reply = next_call
                try:
                    operation(client).rawlink(partial(self._on_result, on_reply))
                except Exception as error:
                    self._call_on_loop(on_reply, error)

    def _on_result(self, on_reply: Callable[[Any], None], result: IAsyncResult[Any]) -> None:
        self._call_on_loop(on_reply, result.value if result.exception is None else result.exception)

    def _on_granted(self, asked_ms: int, granted_ms: int) -> None:
        self._is_granted = True
        self._call_on_loop(self._listener.on_granted, asked_ms, granted_ms)

    def _on_state(self, client: KazooClient, state: str) -> None:
        if state == KazooState.CONNECTED and not self._is_granted:  # A holder could outlive a session that is shorter than its TTL.
            problem = "cannot read the granted session timeout with this version of kazoo; install kazoo 2.11"
            self._call_on_loop(self._listener.end, BadRequest(problem))
        elif state == KazooState.CONNECTED:
            self._call_on_loop(self._listener.on_connected)
        elif state == KazooState.SUSPENDED:
            self._call_on_loop(self._listener.on_disconnected)
        else:
            self._call_on_loop(
                self._listener.end, AuthFailedError() if client.client_state == KeeperState.AUTH_FAILED else SessionExpiredError()
            )

    def _call_on_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(callback, *arguments)


class TappedHandler:
    """A kazoo handler that delegates to another handler and wraps each new socket in a `TappedSocket`."""

    def __init__(self, handler: Any, now_ms: Callable[[], int], on_granted: Callable[[int, int], None]) -> None:
        self._handler = handler
        self._now_ms = now_ms
        self._on_granted = on_granted
        self._socket: socket.socket | None = None
        self._is_aborted = self._is_connecting = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    def create_connection(self, *arguments: Any, timeout: float, **options: Any) -> TappedSocket:
        asked_ms = self._now_ms()
        self._socket = made = self._handler.create_connection(*arguments, timeout=min(timeout, CONNECT_S_MAX), **options)
        if self._is_aborted:
            self.abort()
        self._is_connecting = True
        return TappedSocket(made, partial(self._on_handshake, asked_ms))

    def _on_handshake(self, asked_ms: int, granted_ms: int) -> None:
        self._is_connecting = False
        self._on_granted(asked_ms, granted_ms)

    def select(self, readers: list[Any], writers: list[Any], others: list[Any], timeout: float) -> Any:
        """Limits the wait for a handshake. With a single address, kazoo would wait for it until the session has expired."""
        return self._handler.select(readers, writers, others, min(timeout, CONNECT_S_MAX) if self._is_connecting else timeout)

    def abort(self) -> None:
        """Makes the current connection and all later ones fail. Otherwise kazoo would wait a full session timeout for an unresponsive
        server.
        """
        self._is_aborted = True
        if self._socket is not None:
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # The `shutdown` method of a TLS socket is not thread-safe.


class TappedSocket:
    """A socket wrapper that extracts the session timeout from the server's first message and passes it to `on_granted`."""

    def __init__(self, connected: socket.socket, on_granted: Callable[[int], None]) -> None:
        self._socket = connected
        self._on_granted = on_granted
        self._first = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def recv(self, size: int) -> bytes:
        data = self._socket.recv(size)
        if len(self._first) < CONNECT_RESPONSE.size:
            self._first += data
            if len(self._first) >= CONNECT_RESPONSE.size:
                _, _, granted_ms = CONNECT_RESPONSE.unpack_from(self._first)
                if granted_ms > 0:  # Otherwise the session has expired.
                    self._on_granted(granted_ms)
        return data
