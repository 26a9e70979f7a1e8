"""The public class of the Redis lock backend. entry.py has its waiters and holders, and scripts.py its keys and Lua scripts."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from importlib.util import find_spec
from types import TracebackType
from typing import Any, Self

lazy from redis.asyncio import Redis, RedisCluster

from quorate.errors import BadRequest
from quorate.primitives.backends.interface import OBSERVE_S, Backend, Contender, JobRecords, LockHandle, LockRequest
from quorate.primitives.backends.redis.connector import RedisConnector
from quorate.primitives.backends.redis.entry import RedisWaiter
from quorate.primitives.backends.redis.job_records import RedisJobRecords
from quorate.primitives.backends.redis.pipeline import BATCH_COUNT_MAX
from quorate.primitives.backends.redis.scripts import (
    FIRST,
    FORCE_RELEASE,
    LIST,
)
from quorate.primitives.backends.waiter import contender_of, reject_cluster_only_features, with_checked_permits


class RedisBackend(RedisConnector, Backend):
    """A backend that stores locks, semaphores, elections and the records of `OncePerPeriod` in Redis.

    The backend opens its own connections with the client's settings: one to each primary, and one for notifications. Backends on the same
    connection pool share these connections. A backend can be created without a running event loop, and used in any number of event loops.
    It does not support read-write locks or lock delay.

    After a Redis failover, two processes may hold the same lock, and a job may run again in its period. Fencing tokens still grow if the
    new server's clock is not behind. After a restart without `appendonly`, no lock is granted for its `ttl`, but at most for 10 s. A
    `maxmemory-policy` that can evict keys without an expiry time causes `Refused`.

    If the server is silent for 2 s, an attempt with `timeout=0` raises `Unavailable`, and a release continues in the background. A release
    that finds the lock deleted raises `LockLost`, unless the request had to be retried. `Election.observe` polls once a second. A read-only
    replica or a server that is out of memory causes `Refused`. In Redis Cluster, requests are retried for up to 30 s during a migration or
    failover.

    Without access to channels, notifications use a list (`+rpush +pexpire +blpop`). If that is denied too, or on Redis Cluster, waiters
    poll. If the users of a lock have different permissions, a waiter can be delayed by a third of its `ttl`.

    redis-py resolves host names in the event loop's default executor. If other work occupies all of its threads, the backend cannot
    reconnect, and its holders get `LockLost`.

    Args:
        redis: A `redis.asyncio.Redis`, the result of a Sentinel's `master_for`, or a `redis.asyncio.RedisCluster`.

    Raises:
        BadRequest: `redis` is not one of these clients.
        ModuleNotFoundError: The "redis" extra is not installed.

    Example:
        ```python
        async with RedisBackend(redis.asyncio.Redis()) as backend:
            async with Lock("invoice/42", on=backend):
                ...
        ```
    """

    caveat = "where a failover can admit two holders"
    """A warning, shown in `repr`, about the guarantees that do not survive a Redis failover."""

    def __init__(self, redis: "Redis | RedisCluster") -> None:
        if find_spec("redis") is None:
            raise ModuleNotFoundError(
                "RedisBackend requires redis-py; install Quorate with the \"redis\" extra: run pip install '.[redis]' in its "
                "source directory"
            )
        if not isinstance(redis, Redis | RedisCluster):
            raise BadRequest(
                f"redis must be a Redis or RedisCluster client from redis.asyncio, got a value of type {type(redis).__name__}; "
                "for a URL, pass redis.asyncio.Redis.from_url(url)"
            )
        self.redis = redis
        source = redis if isinstance(redis, RedisCluster) else redis.connection_pool
        super().__init__(source, is_cluster=source is redis)

    def __repr__(self) -> str:
        redis: Any = self.redis
        if self._is_cluster:
            return f"Redis Cluster at {min(redis.nodes_manager.startup_nodes, default='no address')}"
        if service := getattr(redis.connection_pool, "service_name", None):
            return f"Redis Sentinel service {service}"
        at = redis.connection_pool.connection_kwargs
        return f"Redis at {at.get('path') or '{}:{}'.format(at.get('host', 'localhost'), at.get('port', 6379))}"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the backend's connections immediately, unless another backend shares them.

        Using the backend again opens new connections. Locks that are still held stay valid, because their renewals reconnect too.
        """
        link = self._shared.links.get()
        link.users.discard(self)
        if not link.users:
            self._shared.links.pop()
            await link.background.close()
            await link.requests.close()

    async def acquire(self, wanted: LockRequest) -> LockHandle:
        """Waits until the lock is acquired. See `Backend.acquire`.

        Raises:
            BadRequest: The request is for a shared lock or has a lock delay.
        """
        reject_cluster_only_features(wanted, "Redis")
        return await with_checked_permits(self, wanted, await RedisWaiter(self, wanted).acquire())

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        """Returns the holders of a lock, followed by its waiters. See `Backend.contenders`."""
        queue, descriptions = await self.run(LIST, self._keys_of(kind, name), "", 1, 0)
        described = dict(zip(descriptions[::2], descriptions[1::2]))
        return [contender_of(described.get(id, ""), int(token)) for id, token in zip(queue[::2], queue[1::2])]

    async def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        """Once a second, yields the oldest contender, or None if there is no contender. See `Backend.observe_first`."""
        while True:
            found = await self.run(FIRST, self._keys_of(kind, name), "", 1, 0)
            yield contender_of(found[1], int(found[0])) if found else None
            await asyncio.sleep(OBSERVE_S)

    def _job_records(self) -> JobRecords:
        return RedisJobRecords(self)

    async def _all_contenders(self, count_max: int) -> dict[tuple[str, str], list[Contender]]:
        locks, found, count = await self._scan("queue"), {}, 0
        for start in range(0, len(locks), BATCH_COUNT_MAX):
            batch = locks[start : start + BATCH_COUNT_MAX]
            for lock, queue in zip(batch, await asyncio.gather(*(self.contenders(*lock) for lock in batch))):
                if queue:
                    found[lock] = list(queue)
                    count += len(queue)
            if count >= count_max:
                break
        return found

    async def _force_release(self, kind: str, name: str, token: int) -> None:
        for contender in await self.contenders(kind, name):
            if contender.token == token:  # Its permits determine which waiter is notified.
                await self.run(FORCE_RELEASE, self._keys_of(kind, name), "", max(1, contender.permits), 0, token)
