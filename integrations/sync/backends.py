"""The synchronous lock backends, and the translation of an `on` argument to its asyncio counterpart."""

from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from types import TracebackType
from typing import Any, Self, cast

lazy import redis
lazy import redis.asyncio

from quorate.clock import Timing
from quorate.errors import BadRequest
from quorate.inputs.signatures import signature_of
from quorate.primitives.backends import interface as aio, memory
from quorate.primitives.backends.interface import LockRequest
from quorate.primitives.backends.keys.backend import backend_of
from quorate.primitives.errors import LockLost
from quorate.sync.bridge.calls import run, run_on_loop, run_release
from quorate.sync.bridge.runtime import ExitStage, current_runtime
from quorate.sync.bridge.wrappers import Attribute, Event, Handle, Wrapper, blocking, documented_like, iterating, on_loop
from quorate.sync.client import Client
lazy from quorate.primitives.backends.redis import backend
lazy from quorate.primitives.backends.zookeeper import backend as zookeeper

UNSUPPORTED_REDIS_SETTINGS = ("redis_connect_func", "ssl_validate_ocsp", "ssl_validate_ocsp_stapled")
"""The settings of a synchronous Redis client that an asyncio connection cannot honor. Ignoring them could weaken its security."""


class LockHandle(Handle[aio.LockHandle]):
    """A backend's handle for one acquisition of a lock. Applications normally use a `Grant` instead. See `quorate.LockHandle`."""

    token = Attribute[int]("The fencing token of this acquisition.")
    loss_reason = Attribute[str]("The reason why the lock was lost, or an empty string.")
    lose = on_loop(aio.LockHandle.lose)
    proclaim = blocking(aio.LockHandle.proclaim)

    @property
    def is_valid(self) -> bool:
        """True if this process certainly still holds the lock."""
        return not self.lost.is_set() and self._object.is_valid

    @property
    def lost(self) -> Event:
        """An event that is set when the lock may have been lost."""
        return Event(self._runtime, self._object.lost.is_set, self._object.lost)

    @documented_like(aio.LockHandle.release)
    def release(self) -> None:
        run_release(self._runtime, self._release)

    async def _release(self) -> None:
        await self._object.release()
        self._runtime.forget(self._object)

    def _inherited_error(self) -> Exception:
        return LockLost("the lock was acquired before fork() and is held by the parent process")


def release_at_exit(hold: aio.LockHandle) -> None:
    """Arranges that interpreter exit releases a lock that was acquired without a `with` block. This function must be called on the loop."""
    runtime = current_runtime()
    runtime.close_at_exit(ExitStage.WORK, hold, hold.release)
    hold.on_lost.append(partial(runtime.forget, hold))


class Backend(Wrapper[aio.Backend]):
    """The base class of the synchronous backends. Pass a backend as the `on` argument of a primitive. See `quorate.Backend`.

    Args:
        make: A function that returns the asyncio backend. It is called once in each process. Use it to wrap a backend of your own.
    """

    def __init__(self, make: Callable[[], aio.Backend]) -> None:
        super().__init__(make)

    caveat = Attribute[str]("A description of the guarantees that this backend lacks, or an empty string.")
    contenders = blocking(aio.Backend.contenders)
    observe = iterating(aio.Backend.observe)
    observe_first = iterating(aio.Backend.observe_first)

    @documented_like(aio.Backend.acquire)
    def acquire(self, wanted: LockRequest) -> LockHandle:
        inner = self._inner

        async def acquire() -> LockHandle:
            hold = await inner.acquire(wanted)
            release_at_exit(hold)
            return LockHandle(hold)

        return run(acquire, undo=lambda hold: self._runtime.spawn(hold._release()))


class InMemoryBackend(Backend):
    """A backend for tests, which the threads of one process share. A forked child gets an empty one. See `quorate.InMemoryBackend`."""

    def __init__(self, *, clock: Timing | None = None) -> None:
        super().__init__(lambda: memory.InMemoryBackend(clock=clock))

    close = blocking(memory.InMemoryBackend.close)

    @documented_like(memory.InMemoryBackend.expire_leases)
    def expire_leases(self) -> None:
        run_on_loop(cast(memory.InMemoryBackend, self._inner).expire_leases)


class _ServerBackend(Backend):
    """The base class of the backends that have connections of their own."""

    def __init__(self, make: Callable[[], aio.Backend]) -> None:
        super().__init__(lambda: self._closed_at_exit(make()))

    def _closed_at_exit(self, inner: Any) -> Any:
        current_runtime().close_at_exit(ExitStage.CONNECTIONS, inner, inner.close)
        return inner

    def __enter__(self) -> Self:
        self._closed_at_exit(self._inner)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Closes the backend's connections. Interpreter exit also closes them."""
        run(cast(Any, self._inner).close)
        self._runtime.forget(self._inner)


class RedisBackend(_ServerBackend):
    """A backend that stores locks, semaphores and elections in Redis. See `quorate.RedisBackend` for its guarantees.

    Args:
        redis: The client whose address and settings the backend uses for its own connections. For a single server, this can be a
            `redis.Redis`. For Sentinel or Redis Cluster, pass a client from `redis.asyncio`, which needs no event loop until it connects.
    """

    def __init__(self, redis: "redis.Redis | redis.asyncio.Redis | redis.asyncio.RedisCluster") -> None:
        super().__init__(lambda: backend.RedisBackend(_asyncio_client(redis)))


def _asyncio_client(client: Any) -> Any:
    """Returns an asyncio Redis client with the settings of a synchronous one. An asyncio client is returned unchanged."""
    if find_spec("redis") is None:
        return client  # The asyncio backend explains how to install the package.
    if isinstance(client, redis.asyncio.Redis | redis.asyncio.RedisCluster):
        return client
    if not isinstance(client, redis.Redis | redis.RedisCluster):
        raise BadRequest(
            f"redis must be a redis.Redis or a client from redis.asyncio, got a value of type {type(client).__name__}; "
            "for a URL, pass redis.Redis.from_url(url)"
        )
    pool = getattr(client, "connection_pool", None)
    if pool is None or pool.connection_class not in (redis.Connection, redis.SSLConnection, redis.UnixDomainSocketConnection):
        raise BadRequest(f"for Sentinel, Redis Cluster or a custom connection class, pass a client from redis.asyncio, got {client!r:.80}")
    for name in filter(pool.connection_kwargs.get, UNSUPPORTED_REDIS_SETTINGS):
        raise BadRequest(f"RedisBackend does not support a synchronous client with `{name}`; pass a client without that setting")
    kind = getattr(redis.asyncio, pool.connection_class.__name__)
    known = {name for base in kind.__mro__ for name in signature_of(base.__init__).parameters}
    # The remaining settings are objects, such as retry policies, that work only with synchronous connections.
    settings = {
        name: value
        for name, value in pool.connection_kwargs.items()
        if name in known
        and (name.startswith(("credential_provider", "ssl_")) or isinstance(value, str | bytes | int | float | dict | None))
    }
    return redis.asyncio.Redis(connection_pool=redis.asyncio.ConnectionPool(connection_class=kind, **settings))


class ZooKeeperBackend(_ServerBackend):
    """A backend that stores locks, semaphores and elections in ZooKeeper. The arguments are those of `quorate.ZooKeeperBackend`."""

    def __init__(self, hosts: str, **options: object) -> None:
        super().__init__(lambda: zookeeper.ZooKeeperBackend(hosts, **options))


def asyncio_backend(on: Client | Backend) -> aio.Backend:
    """Returns the asyncio backend of this process for a primitive's `on` argument."""
    if not isinstance(on, Client | Backend):
        raise BadRequest(
            f"`on` must be a client or a backend from quorate.sync, got a value of type {type(on).__module__}.{type(on).__name__}; "
            "use quorate.sync.connect() or quorate.sync.SqlBackend() to create one"
        )
    return backend_of(on._inner)
