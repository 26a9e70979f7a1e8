"""Wakes the waiters of one process when they acquire a lock in Redis. All waiters share one connection.

A script publishes the ID of the waiter on the channel of its process. If no subscriber receives the message, the script pushes the ID onto
a list, which a process without channel permissions reads with BLPOP. A notification is only a hint: the waiter then queries Redis, as it
does at each renewal.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import SystemRandom

lazy from redis.asyncio.connection import AbstractConnection

from quorate.clock import Cancellable, Timing, sleep
from quorate.primitives.backends.interface import LockRequest
from quorate.primitives.backends.redis.pipeline import is_cancelled, prepare_connection, read_reply, text
from quorate.primitives.backends.redis.scripts import PREFIX
from quorate.tasks import BackgroundTasks

RECONNECT_MS = 100
IDLE_MS = 500
"""How long the connection stays open after the last waiter leaves, so that a contended lock does not reconnect for each handover."""
PING_INTERVAL_S = 5
"""A connection that is idle for this long is pinged. The connection is replaced if no reply arrives within another such interval."""


class Notifications:
    """Listens for lock notifications from Redis while any entry is registered. Each instance belongs to one event loop."""

    def __init__(
        self,
        new_connection: Callable[[], AbstractConnection],
        timing: Timing,
        background: BackgroundTasks,
        on_refused: Callable[[str], None],
        *,
        has_list: bool,
    ) -> None:
        """Initializes the listener. If the server refuses SUBSCRIBE, `on_refused` is called with the reason.

        `has_list` says whether the listener can fall back to reading a list with BLPOP. It is False on Redis Cluster.
        """
        self.id = f"{SystemRandom().getrandbits(64):016x}"
        """A random ID that is used as the prefix of this process's queue entry IDs and as the suffix of its channel name."""
        self.is_refused = False
        """True if the server refuses every notification mechanism, in which case waiters must poll."""
        self._new_connection = new_connection
        self._timing = timing
        self._background = background
        self._on_refused = on_refused
        self._has_list = has_list
        self._waiting: dict[str, asyncio.Event] = {}
        self._wanted: dict[str, LockRequest | None] = {}
        self._listening: asyncio.Task[None] | None = None
        self._idle: Cancellable | None = None

    def register(self, id: str, wanted: LockRequest | None) -> asyncio.Event:
        """Registers a queue entry, and returns an event that is set whenever the entry may have acquired the lock.

        A holder passes no request. Its event is set whenever the connection is opened, because the server may have restarted.
        The caller must also call `listen` to receive notifications.
        """
        self._wanted[id] = wanted
        woken = self._waiting[id] = asyncio.Event()
        return woken

    def listen(self) -> None:
        """Makes sure that the connection is open or being opened."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None
        if self._listening is None or self._listening.done() or self._listening.cancelling():
            self._listening = self._background.start(self._listen())

    def forget(self, id: str) -> None:
        del self._waiting[id], self._wanted[id]
        if not self._waiting and self._listening is not None and self._idle is None:
            self._idle = self._timing.call_later(IDLE_MS, self._listening.cancel)

    async def _listen(self) -> None:
        connection = None
        try:
            while not is_cancelled():
                try:
                    connection = self._new_connection()
                    prepare_connection(connection)
                    await connection.connect()  # type: ignore[no-untyped-call]
                    await self._read_channel(connection)
                except Exception:  # The waiters' own requests report what is wrong.
                    await sleep(self._timing, RECONNECT_MS)
                finally:
                    if connection is not None:
                        await connection.disconnect(nowait=True)
        finally:
            self._wake_all()  # The remaining waiters call `listen` again.

    async def _read_channel(self, connection: AbstractConnection) -> None:
        await connection.send_command("SUBSCRIBE", f"{PREFIX}:{self.id}")
        reply = await read_reply(connection, push_request=True)
        if isinstance(reply, Exception):
            self._on_refused(str(reply))
            await self._read_list(connection)
            return
        self.is_refused = False
        self._wake_oldest()  # A publication may have been missed before the subscription began.
        is_checking = False
        while not is_cancelled():
            reply = await read_reply(connection, timeout=PING_INTERVAL_S, push_request=True)
            if reply is None:
                if is_checking:
                    return
                await connection.send_command("PING", check_health=False)
            elif isinstance(reply, list) and text(reply[0]) == "message":
                self._wake(reply[2])
            is_checking = reply is None

    async def _read_list(self, connection: AbstractConnection) -> None:
        if self._has_list:
            self._wake_oldest()
            connection.socket_timeout = 2 * PING_INTERVAL_S
            while not is_cancelled():
                await connection.send_command("BLPOP", f"{PREFIX}:wake:{self.id}", PING_INTERVAL_S)
                reply = await read_reply(connection)
                if isinstance(reply, Exception):
                    break
                self.is_refused = False
                if reply:
                    self._wake(reply[1])
        self.is_refused = True
        self._wake_all()
        await connection.disconnect(nowait=True)
        if not is_cancelled():
            await sleep(self._timing, PING_INTERVAL_S * 1000)

    def _wake(self, id: str | bytes) -> None:
        if (woken := self._waiting.get(text(id))) is not None:
            woken.set()

    def _wake_oldest(self) -> None:
        """Wakes the holders, and the first `permits` waiters of each queue. The waiters behind them cannot have acquired the lock."""
        counts = Counter[tuple[str, str]]()
        for id, wanted in self._wanted.items():
            if wanted is not None:
                counts[wanted.kind, wanted.name] += 1
            if wanted is None or counts[wanted.kind, wanted.name] <= wanted.permits:
                self._wake(id)

    def _wake_all(self) -> None:
        for woken in self._waiting.values():
            woken.set()
