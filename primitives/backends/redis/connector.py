"""How a Redis backend reaches its server: the connections that backends on one pool share, and the requests that run on them."""

from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakSet

from quorate.clock import LoopTiming
from quorate.logs import application_logger
from quorate.primitives.backends.interface import KINDS
from quorate.primitives.backends.per_loop import PerLoop
from quorate.primitives.backends.redis.cluster import ClusterRouter
from quorate.primitives.backends.redis.notifications import Notifications
from quorate.primitives.backends.redis.pipeline import Pipeline, Request, text, translate_error
from quorate.primitives.backends.redis.scripts import (
    PREFIX,
    keys_of,
    lock_of,
)
from quorate.tasks import BackgroundTasks

SCAN_COUNT = 1_000
"""The number of keys that one SCAN command examines. It takes about a millisecond, so a listing does not delay other clients."""


class LoopConnections(NamedTuple):
    """The connections that all backends on one Redis client share within one event loop."""

    requests: Pipeline | ClusterRouter
    notifications: Notifications
    background: BackgroundTasks
    users: WeakSet[RedisConnector]


class SharedPoolState:
    """The state that all backends on one connection pool share. Sharing it makes it cheap to create a `RedisBackend` for each request."""

    def __init__(self, source: Any, server: str, *, is_cluster: bool) -> None:
        """Initializes the state for `source`, which is either a connection pool or a Redis Cluster client."""
        self.links = PerLoop(self._new_link)
        self._source = source
        self._server = server
        self._is_cluster = is_cluster
        self._warnings: set[str] = set()

    def _new_link(self) -> LoopConnections:
        timing, background = LoopTiming(), BackgroundTasks()
        requests = (
            ClusterRouter(self._source, timing, background, self.warn_about_checks)
            if self._is_cluster
            else Pipeline(self._source.make_connection, timing, background, self.warn_about_checks)
        )
        notifications = Notifications(requests.new_connection, timing, background, self.warn_about_channels, has_list=not self._is_cluster)
        return LoopConnections(requests, notifications, background, WeakSet())

    def warn_about_channels(self, reason: str) -> None:
        problem = f"the Redis user cannot use the channels {PREFIX}:*, which can delay lock handovers"
        self._warn_once(problem, f"&{PREFIX}:* +publish +subscribe", reason)

    def warn_about_checks(self, reason: str) -> None:
        self._warn_once("the Redis user lacks a command that protects locks from restarts and eviction", "+info +incrby +persist", reason)

    def _warn_once(self, problem: str, rules: str, reason: str) -> None:
        if problem not in self._warnings:
            self._warnings.add(problem)
            application_logger().warning(problem, server=self._server, fix=f"ACL SETUSER <user> {rules}", reason=reason)


class RedisConnector:
    """The base class of `RedisBackend`, with what its waiters, holders and job records need."""

    _task_prefix: str

    def __init__(self, source: Any, *, is_cluster: bool) -> None:
        """Initializes the connector for `source`, which is either a connection pool or a Redis Cluster client."""
        self.timing = LoopTiming()
        self.background = BackgroundTasks()
        self._is_cluster = is_cluster
        # The shared state refers to the pool, so as the value of a WeakKeyDictionary it would keep the pool alive forever.
        self._shared: SharedPoolState = vars(source).setdefault(
            "_quorate_shared", SharedPoolState(source, repr(self), is_cluster=is_cluster)
        )

    @property
    def id(self) -> str:
        """An ID that distinguishes the tasks of this process and event loop from all other tasks.

        :meta private:
        """
        return self._notifications.id

    @property
    def _notifications(self) -> Notifications:
        """The object that wakes this backend's waiters in the running event loop."""
        return self._link().notifications

    async def _scan(self, what: str) -> list[tuple[str, str]]:
        """Returns the kinds and names of the locks that have a key of this sort, in sorted order."""
        keys: set[str | bytes] = set()
        try:
            for primary in await self._link().requests.primaries():
                cursor = None
                while cursor != 0:
                    reply = await primary.call(Request(("SCAN", cursor or 0, "MATCH", f"{PREFIX}:{what}:*", "COUNT", SCAN_COUNT)))
                    cursor = int(reply[0])
                    keys.update(reply[1])
        except Exception as error:
            raise translate_error(repr(self), error) from error
        locks = set()
        for key in keys:
            with suppress(UnicodeDecodeError):  # Another program has created the key.
                locks.add(lock_of(text(key), is_tagged=self._is_cluster))
        return sorted((kind, name) for kind, name in locks if kind in KINDS and name)

    async def run(self, script: str, keys: list[str], *arguments: str | int) -> list[Any]:
        """Runs an idempotent Lua script, and returns its reply. Raises Unavailable, Forbidden or Refused.

        :meta private:
        """
        return await self._call(Request.of_script(script, keys, *arguments))

    async def _call(self, request: Request) -> list[Any]:
        try:
            reply: list[Any] = await self._link().requests.call(request)
        except Exception as error:
            raise translate_error(repr(self), error) from error
        return reply

    def _response_count(self) -> int:
        return self._link().requests.response_count

    def _keys_of(self, kind: str, name: str) -> list[str]:
        return keys_of(kind, name, is_tagged=self._is_cluster)

    def _link(self) -> LoopConnections:
        link = self._shared.links.get()
        link.users.add(self)
        return link
