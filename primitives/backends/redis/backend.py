"""The Redis lock backend, with its waiters and holders. The Redis keys and Lua scripts are defined in scripts.py.

A holder or waiter renews its queue entry three times per TTL. It treats the entry as lost one TTL after sending the last successful
renewal, so it always gives up before Redis removes the entry.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from random import SystemRandom
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self
from weakref import WeakSet

from quorate.clock import Cancellable, LoopTiming, sleep, to_ms, unix_ms
from quorate.errors import BadRequest, Forbidden, Overloaded, QuorateError, Unavailable, Uncertain, recreated
from quorate.logs import application_logger
from quorate.primitives.backends.inactivity import INACTIVITY_S, inactivity_timeout
from quorate.primitives.backends.interface import KINDS, OBSERVE_S, Backend, Contender, JobRecords, LockHandle, LockRequest
from quorate.primitives.backends.per_loop import PerLoop
from quorate.primitives.backends.redis.cluster import ClusterRouter
from quorate.primitives.backends.redis.notifications import Notifications
from quorate.primitives.backends.redis.pipeline import BATCH_COUNT_MAX, Pipeline, Priority, Request, text, translate_error
from quorate.primitives.backends.redis.scripts import (
    CONTENDERS_MAX,
    DELETE_RECORD,
    FIRST,
    FORCE_RELEASE,
    JOIN_OR_RENEW,
    LEAVE,
    LIST,
    PREFIX,
    READ_RECORD,
    WRITE_RECORD,
    key_of,
    keys_of,
    lock_of,
)
from quorate.primitives.backends.waiter import Waiter, contender_of, reject_cluster_only_features
from quorate.primitives.errors import LockLost
from quorate.tasks import BackgroundTasks, timeout_after

if TYPE_CHECKING:
    from redis.asyncio import Redis, RedisCluster

RENEWALS_PER_TTL = 3
"""The number of renewals per TTL. Two consecutive renewals can fail without losing the lock."""
RETRY_MS = 100
"""The backoff before a failed request is retried. Retries continue until the entry expires."""
LEAVE_S = 0.2
"""The maximum time to wait for a queue entry to be removed after its waiter has given up. After this time, the removal continues in the
background.
"""
POLL_MS = 25
"""The base polling interval when the server does not allow notifications. The interval is multiplied by the waiter's distance from the head
of the queue.
"""
SCAN_COUNT = 1_000
"""The number of keys that one SCAN command examines. It takes about a millisecond, so a listing does not delay other clients."""
REMOVED = "is no longer held by this process: its entry in Redis expired or was removed"


class LoopConnections(NamedTuple):
    """The connections that all backends on one Redis client share within one event loop."""

    requests: Pipeline | ClusterRouter
    notifications: Notifications
    background: BackgroundTasks
    users: "WeakSet[RedisBackend]"


class SharedPoolState:
    """The state that all backends on one connection pool share. Sharing it makes it cheap to create a `RedisBackend` for each request."""

    def __init__(self, source: Any, server: str, *, is_cluster: bool) -> None:
        """Initializes the state for `source`, which is either a connection pool or a Redis Cluster client."""
        self.links = PerLoop(self._new_link)
        self._source = source
        self._server = server
        self._is_cluster = is_cluster
        self._has_warned = False

    def _new_link(self) -> LoopConnections:
        timing, background = LoopTiming(), BackgroundTasks()
        requests = (
            ClusterRouter(self._source, timing, background)
            if self._is_cluster
            else Pipeline(self._source.make_connection, timing, background)
        )
        notifications = Notifications(requests.new_connection, timing, background, self.warn_about_channels, has_list=not self._is_cluster)
        return LoopConnections(requests, notifications, background, WeakSet())

    def warn_about_channels(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            application_logger().warning(
                f"the Redis user cannot use the channels {PREFIX}:*, which can delay lock handovers",
                server=self._server,
                fix=f"ACL SETUSER <user> &{PREFIX}:* +publish +subscribe",
                reason=reason,
            )


class RedisBackend(Backend):
    """A backend that stores locks, semaphores, elections and the records of `OncePerPeriod` in Redis.

    The backend opens its own connections with the client's settings: one to each primary, and one for notifications. Backends on the same
    connection pool share these connections. A backend can be created without a running event loop, and used in any number of event loops.
    It does not support read-write locks or lock delay.

    After a Redis failover, two processes may hold the same lock, fencing tokens may repeat, and a job may run again in its period.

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

    caveat = "where a failover can admit two holders and repeat tokens"
    """A warning, shown in `repr`, about the guarantees that do not survive a Redis failover."""

    def __init__(self, redis: "Redis | RedisCluster") -> None:
        if find_spec("redis") is None:
            raise ModuleNotFoundError(
                "RedisBackend requires redis-py; install Quorate with the \"redis\" extra: run pip install '.[redis]' in its "
                "source directory"
            )
        from redis.asyncio import Redis, RedisCluster

        if not isinstance(redis, Redis | RedisCluster):
            raise BadRequest(
                f"redis must be a Redis or RedisCluster client from redis.asyncio, got a value of type {type(redis).__name__}; "
                "for a URL, pass redis.asyncio.Redis.from_url(url)"
            )
        self.redis = redis
        self.timing = LoopTiming()
        self.background = BackgroundTasks()
        self._is_cluster = isinstance(redis, RedisCluster)
        source = redis if isinstance(redis, RedisCluster) else redis.connection_pool
        # The shared state refers to the pool, so as the value of a WeakKeyDictionary it would keep the pool alive forever.
        self._shared: SharedPoolState = vars(source).setdefault(
            "_quorate_shared", SharedPoolState(source, repr(self), is_cluster=self._is_cluster)
        )

    def __repr__(self) -> str:
        redis: Any = self.redis
        if self._is_cluster:
            return f"Redis Cluster at {min(redis.nodes_manager.startup_nodes, default='no address')}"
        if service := getattr(redis.connection_pool, "service_name", None):
            return f"Redis Sentinel service {service}"
        at = redis.connection_pool.connection_kwargs
        return f"Redis at {at.get('path') or '{}:{}'.format(at.get('host', 'localhost'), at.get('port', 6379))}"

    @property
    def id(self) -> str:
        """An ID that distinguishes the tasks of this process and event loop from all other tasks.

        :meta private:
        """
        return self._notifications.id

    @property
    def news(self) -> object:
        """The object that wakes this backend's waiters. This name is kept for backward compatibility.

        :meta private:
        """
        return self._notifications

    @property
    def _notifications(self) -> Notifications:
        """The object that wakes this backend's waiters in the running event loop."""
        return self._link().notifications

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
        return await RedisWaiter(self, wanted).acquire()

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


class RedisJobRecords(JobRecords):
    """Stores the record of each job in a hash that never expires. On Redis Cluster, the hash is in the slot of the job's lock."""

    def __init__(self, backend: RedisBackend) -> None:
        self._backend = backend

    async def read(self, name: str | None) -> dict[str, str]:
        names = [job for _, job in await self._backend._scan("once")] if name is None else [name]
        found = await asyncio.gather(*(self._backend.run(READ_RECORD, [self._key(job)]) for job in names))
        records = {job: fields[0] for job, fields in zip(names, found) if fields}
        return {job: record if isinstance(record, str) else record.decode(errors="replace") for job, record in records.items()}

    async def write(self, name: str, record: str, hold: LockHandle) -> bool:
        """Retries for as long as the lock was certain to be held, because a job whose success is not recorded runs again."""
        assert isinstance(hold, RedisHandle), hold
        backend, entry = self._backend, hold._entry
        entry.write_count += 1
        keys, arguments = [*backend._keys_of("lock", name), self._key(name)], (entry.id, 1, entry.ttl_ms, entry.write_count, record)
        if not (left_ms := hold._left_ms):
            return False
        with suppress(TimeoutError):
            async with timeout_after(left_ms / 1000):
                while True:
                    with suppress(Unavailable):
                        [is_held] = await backend._call(Request.of_script(WRITE_RECORD, keys, *arguments, priority=Priority.HOLDER))
                        return bool(is_held)
                    await sleep(backend.timing, RETRY_MS)
        raise Uncertain(f"{backend!r} did not confirm the record of the job {name} within {left_ms / 1000:.1f} s")

    async def delete(self, name: str) -> bool:
        if not (fields := await self._backend.run(READ_RECORD, [self._key(name)])):
            return False
        _, writer, number = fields
        queue, *_ = self._backend._keys_of("lock", name)
        await self._backend.run(DELETE_RECORD, [self._key(name), queue], writer, number)
        return True

    def _key(self, name: str) -> str:
        return key_of("once", "lock", name, is_tagged=self._backend._is_cluster)


class EntryStatus(NamedTuple):
    """The reply of the JOIN_OR_RENEW script."""

    state: str
    """The state of the queue entry.

    - "in": the entry holds the lock.
    - "waits": the entry is waiting.
    - "busy": the lock is held, and the entry was not added.
    - "gone": the entry has been removed.
    - "full": the queue is full.
    """
    number: int = 0
    """The fencing token if the entry holds the lock, and otherwise the number of contenders ahead of the entry."""
    next_ms: int = 0
    """The time in milliseconds until an earlier contender's entry could expire."""
    first: str | bytes = ""
    """The description of the oldest holder."""


class RedisEntry:
    """One contender's entry in a Redis wait queue. It exists for as long as it is renewed."""

    def __init__(self, backend: RedisBackend, wanted: LockRequest) -> None:
        self.backend = backend
        self.id = f"{backend.id}/{SystemRandom().getrandbits(64):016x}"
        self.ttl_ms = to_ms(wanted.ttl)
        self.on_session_lost: Callable[[], None] = lambda: None
        """The callback that is called when the entry may have expired."""
        self.failure = ""
        """The error of the latest request, or an empty string if that request succeeded."""
        self.write_count = 0
        """The number of job records that the holder has written or tried to write."""
        self._wanted = wanted
        self._keys = backend._keys_of(wanted.kind, wanted.name)
        self._priority = Priority.NEWCOMER
        self._joining: Request | None = None
        """The request to join the queue, while it may be in flight. After a retry, the first attempt can arrive even after the reply."""
        self._valid_until_ms = 0
        self._expiry: Cancellable | None = None

    @property
    def left_ms(self) -> int:
        """The remaining time in milliseconds for which the entry is certain to exist, according to this process's clock."""
        return max(0, self._valid_until_ms - self.backend.timing.now_ms())

    @property
    def may_exist(self) -> bool:
        return self._expiry is not None or (self._joining is not None and self._joining.sent_ms is not None)

    async def join_or_renew(self, mode: str, description: str) -> EntryStatus:
        """Runs the JOIN_OR_RENEW script."""
        arguments = self.id, self._wanted.permits, self.ttl_ms, mode, description
        request = Request.of_script(JOIN_OR_RENEW, self._keys, *arguments, priority=self._priority)
        if mode != "stay":
            self._joining = request
        try:
            found = await self.backend._call(request)
        except QuorateError as error:
            self.failure = str(error)
            raise
        status = EntryStatus(text(found[0]), *found[1:])
        self.failure = ""
        if request is self._joining and request.run_count == 1:
            self._joining = None
        if status.state in ("in", "waits"):
            assert request.sent_ms is not None, request
            self._priority = Priority.HOLDER if status.state == "in" else Priority.WAITER
            self._valid_until_ms = max(self._valid_until_ms, request.sent_ms + self.ttl_ms)
            if self._expiry is None:
                self._expiry = self.backend.timing.call_later(self.left_ms, self._watch_expiry)
        return status

    def _watch_expiry(self) -> None:
        if self.left_ms > 0:
            self._expiry = self.backend.timing.call_later(self.left_ms, self._watch_expiry)
        else:
            self.on_session_lost()

    def stop(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()

    async def leave(self) -> bool:
        """Runs the LEAVE script. Returns True if another client had already removed the unexpired entry."""
        arguments = self.id, self._wanted.permits, self.ttl_ms, "sure" if self._joining is None else "unsure"
        request = Request.of_script(LEAVE, self._keys, *arguments, priority=min(self._priority, Priority.WAITER))
        was_there, cannot_publish = await self.backend._call(request)
        if cannot_publish:
            self.backend._shared.warn_about_channels("PUBLISH was refused")
        # A retried request also finds no entry if the first attempt has removed it.
        return not was_there and request.run_count == 1 and self.left_ms > 0

    async def leave_with_retries(self) -> None:
        """Retries `leave` until it succeeds or the entry has expired."""
        with suppress(TimeoutError, Forbidden):
            async with timeout_after(self._wanted.ttl):
                while True:
                    try:
                        await self.leave()
                        return
                    except Forbidden:
                        raise
                    except QuorateError:
                        await sleep(self.backend.timing, RETRY_MS)


class RedisWaiter(Waiter):
    def __init__(self, backend: RedisBackend, wanted: LockRequest) -> None:
        super().__init__(wanted, backend.timing, backend._task_prefix or backend.id)
        self.backend = backend
        self.entry = RedisEntry(backend, wanted)
        self.entry.on_session_lost = self.on_session_lost
        self._leaving: asyncio.Task[None] | None = None

    async def acquire(self) -> LockHandle:
        try:
            return await super().acquire()
        finally:
            if self._leaving is not None:
                # The program may exit right after this call, which would cancel the background removal. Other waiters would then have to
                # wait for the entry to expire.
                await asyncio.wait([self._leaving], timeout=LEAVE_S)

    def failure_error(self) -> QuorateError:
        error = super().failure_error()
        return recreated(error, f"{error}; {self.entry.failure}") if self.entry.failure else error

    async def _join_and_wait(self) -> LockHandle:
        status = await (self._try() if self.wanted.timeout == 0 else self._join())
        return RedisHandle(self, status.number)

    async def _try(self) -> EntryStatus:
        try:
            async with inactivity_timeout(self._timing, self.backend._response_count):
                status = await self._join_or_renew("try")
        except TimeoutError:
            raise Unavailable(f"{self.wanted}: {self.backend!r} did not respond within {INACTIVITY_S:g} s") from None
        if status.state != "in":
            raise self.failure_error()
        return status

    async def _join(self) -> EntryStatus:
        notifications = self.backend._notifications
        woken = notifications.register(self.entry.id, self.wanted)
        try:
            status = await self._join_or_renew("join")
            while status.state != "in":
                notifications.listen()
                delay_ms = min(self.entry.ttl_ms // RENEWALS_PER_TTL, status.next_ms + 1)
                if notifications.is_refused:
                    delay_ms = min(delay_ms, POLL_MS * (status.number // self.wanted.permits))
                status = await self._renew_after(delay_ms, woken)
                self.entered_ms = unix_ms() if status.state == "in" else 0
            return status
        finally:
            notifications.forget(self.entry.id)

    async def _renew_after(self, delay_ms: int, woken: asyncio.Event) -> EntryStatus:
        timer = self.backend.timing.call_later(delay_ms, woken.set)
        try:
            await woken.wait()
        finally:
            timer.cancel()
        while True:
            woken.clear()
            try:
                return await self._join_or_renew("stay")
            except (Forbidden, LockLost):
                raise
            except QuorateError:  # The retries end when the entry expires.
                await sleep(self.backend.timing, RETRY_MS)

    async def _join_or_renew(self, mode: str) -> EntryStatus:
        status = await self.entry.join_or_renew(mode, self.description())
        match status.state:
            case "full":
                raise Overloaded(f"{self.wanted}: the wait queue has reached its limit of {CONTENDERS_MAX} contenders")
            case "gone":
                raise LockLost(
                    f"{self.wanted}: this process lost its position in the wait queue because its entry in Redis expired or was removed"
                )
            case "waits" | "busy":
                self.record_queue(contender_of(status.first, 0), status.number)
        return status

    def _leave(self) -> None:
        self.entry.stop()
        if self.entry.may_exist:
            self._leaving = self.backend.background.start(self.entry.leave_with_retries())


class RedisHandle(LockHandle):
    """The handle of a lock that is held in Redis. It owns the task that renews the entry."""

    def __init__(self, waiter: RedisWaiter, token: int) -> None:
        super().__init__(token)
        self._waiter = waiter
        self._entry = waiter.entry
        self._entry.on_session_lost = self._on_expired
        self._is_released = False
        self._renewing = waiter.backend.background.start(self._renew())

    @property
    def is_valid(self) -> bool:
        return self._left_ms > 0

    @property
    def _left_ms(self) -> int:
        return 0 if self.lost.is_set() else self._entry.left_ms

    def _on_expired(self) -> None:
        self._renewing.cancel()
        reason = f" ({self._entry.failure})" if self._entry.failure else ""
        self.lose(f"was not renewed for {self._waiter.wanted.ttl:g} s{reason}")

    async def _renew(self) -> None:
        timing, delay_ms = self._waiter.backend.timing, self._entry.ttl_ms // RENEWALS_PER_TTL
        while True:
            await sleep(timing, delay_ms)
            try:
                status = await self._entry.join_or_renew("stay", self._waiter.description())
            except QuorateError:
                delay_ms = RETRY_MS
                continue
            delay_ms = self._entry.ttl_ms // RENEWALS_PER_TTL
            if status.state != "in":
                self._entry.stop()
                self.lose(REMOVED)
                return

    async def release(self) -> None:
        if self._is_released:
            return
        self._is_released = True
        self._renewing.cancel()
        self._entry.stop()
        if self.lost.is_set():
            return  # The entry is gone or about to expire.
        backend = self._waiter.backend
        try:
            async with inactivity_timeout(backend.timing, backend._response_count):
                if await self._entry.leave():
                    self.lose(REMOVED)
        except GeneratorExit:
            raise  # The event loop has been closed.
        except BaseException as error:
            backend.background.start(self._entry.leave_with_retries())
            if not isinstance(error, QuorateError | TimeoutError):
                raise

    async def proclaim(self, note: str) -> None:
        self._waiter.note = note
        try:
            await self._entry.join_or_renew("stay", self._waiter.description())
        except Unavailable as error:
            raise Unavailable(f"{error}; the note will be sent with the next renewal") from error
