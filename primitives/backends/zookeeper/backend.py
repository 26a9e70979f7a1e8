"""The ZooKeeper lock backend, with its waiters and holders. It follows ZooKeeper's lock recipe, with ephemeral sequential nodes.

Each contender has a node `/quorate/KIND/NAME/PREFIX-0000000042`, which is deleted when the contender's session ends. The oldest `permits`
nodes hold the lock (see queue.py). The fencing token is the node's czxid, the ID of the ZooKeeper transaction that created the node. The
czxid keeps growing even when the sequence numbers restart.

Each node's data contains a unique ID. If the creation of a node is not acknowledged, the contender finds the node by this ID, so no node is
left behind.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from types import TracebackType
from typing import Any, NamedTuple
from uuid import uuid4

lazy from kazoo import exceptions
lazy from kazoo.client import KazooClient
lazy from kazoo.interfaces import IAsyncResult

from quorate.clock import LoopTiming, sleep, to_ms, unix_ms
from quorate.errors import Forbidden, Unavailable, own_refusal
from quorate.primitives.backends.inactivity import INACTIVITY_S, inactivity_timeout
from quorate.primitives.backends.interface import KINDS, OBSERVE_S, Backend, Contender, JobRecords, LockHandle, LockRequest
from quorate.primitives.backends.per_loop import PerLoop
from quorate.primitives.backends.waiter import CLOSED, FORCE_RELEASED, SETTLED_MS, Waiter, check_permits, reject_cluster_only_features
from quorate.primitives.backends.zookeeper.access import create_shared
from quorate.primitives.backends.zookeeper.job_records import delete_record, read_records, write_record
from quorate.primitives.backends.zookeeper.queue import (
    NodeRemoved,
    Position,
    QueueView,
    folder_of,
    list_names,
    list_nodes,
    number_of,
    read_contender,
    read_queue,
)
from quorate.primitives.backends.zookeeper.session import IN_FLIGHT_MAX, Node, ZooKeeperRequest, ZooKeeperSession, ZooKeeperSessionPool
from quorate.primitives.errors import LockLost

SESSION_COUNT_MAX = 3
"""The maximum number of sessions that a contender tries. A contender opens another session if its session expires before it has joined the
queue.
"""


class ZooKeeperBackend(Backend):
    """A backend that stores locks, semaphores, elections and the records of `OncePerPeriod` in ZooKeeper.

    The backend can be created without a running event loop, and connects when it is first used in an event loop. The sessions of an event
    loop end when that loop ends, when `close` is called, or when the backend's `async with` block exits. The backend does not support
    read-write locks or lock delay.

    If the server is silent for 2 s, an attempt with `timeout=0` raises `Unavailable`, and a release continues in the background. A release
    that finds the lock deleted raises `LockLost`, unless the request had to be retried. `Election.observe` polls once a second.

    Locks with the same `ttl` share a session (one connection and four threads), and are lost together. Beyond eight sessions, a new `ttl`
    is rounded down. The znodes `/quorate/lock/NAME` and `/quorate/lock/NAME.gaps` are persistent. You can delete them while the lock is
    unused, but must not modify them.

    Args:
        hosts: The servers of the ensemble, in the form "zk1:2181,zk2:2181".
        **options: Arguments for kazoo's `KazooClient`, such as `use_ssl`, `auth_data` and `default_acl`. With `auth_data` or
            `sasl_options`, the default ACL lets only the client's user acquire or delete its locks, and everybody read them.

    Raises:
        ModuleNotFoundError: The "zookeeper" extra is not installed.

    Example:
        ```python
        async with ZooKeeperBackend("zk1:2181") as backend:
            async with Lock("invoice/42", on=backend):
                ...
        ```
    """

    def __init__(self, hosts: str, **options: object) -> None:
        if find_spec("kazoo") is None:
            raise ModuleNotFoundError(
                "ZooKeeperBackend requires kazoo; install Quorate with the \"zookeeper\" extra: run pip install '.[zookeeper]' in "
                "its source directory"
            )
        import_module("kazoo.client")  # Otherwise the client's thread imports it, and a fork does not pause that thread.
        self._hosts = hosts
        self._timing = LoopTiming()
        self._sessions = PerLoop(lambda: ZooKeeperSessionPool(hosts, options, self._timing))

    def __repr__(self) -> str:
        return f"ZooKeeper at {self._hosts}"

    @property
    def id(self) -> str:
        """An ID that distinguishes the tasks of this process and event loop from all other tasks.

        :meta private:
        """
        return self._pool.id

    @property
    def _pool(self) -> ZooKeeperSessionPool:
        """The sessions of the running event loop."""
        return self._sessions.get()

    async def __aenter__(self) -> ZooKeeperBackend:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends the sessions of the running event loop. Locks that are still held are lost, and other contenders can acquire
        them at once.
        """
        await self._pool.close()

    async def acquire(self, wanted: LockRequest) -> LockHandle:
        """Waits until the lock is acquired. See `Backend.acquire`.

        Raises:
            BadRequest: The request is for a shared lock or has a lock delay.
        """
        reject_cluster_only_features(wanted, "ZooKeeper")
        to_ms(wanted.ttl)  # Raises BadRequest if the TTL is out of range.
        return await ZooKeeperWaiter(self, wanted).acquire()

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        """Returns the holders of a lock, followed by its waiters. See `Backend.contenders`."""
        folder = folder_of(kind, name)
        async with self._session() as session:
            return list((await read_queue(session, folder)).values())

    def _job_records(self) -> JobRecords:
        return ZooKeeperJobRecords(self)

    async def _all_contenders(self, count_max: int) -> dict[tuple[str, str], list[Contender]]:
        found, count = {}, 0
        async with self._session() as session:
            await session.catch_up()
            locks = [(kind, name) for kind in KINDS for name in await list_names(session, kind)]
            for start in range(0, len(locks), IN_FLIGHT_MAX):
                batch = locks[start : start + IN_FLIGHT_MAX]
                for lock, queue in zip(batch, await asyncio.gather(*(read_queue(session, folder_of(*lock)) for lock in batch))):
                    if queue:
                        found[lock] = list(queue.values())
                        count += len(queue)
                if count >= count_max:
                    break
        return found

    async def _force_release(self, kind: str, name: str, token: int) -> None:
        async with self._session() as session:
            queue = await read_queue(session, folder_of(kind, name))
            if path := next((path for path, contender in queue.items() if contender.token == token), None):
                with suppress(exceptions.NoNodeError):
                    await session.request(lambda client: client.delete_async(path))

    async def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        """Once a second, yields the oldest contender, or None if there is no contender. See `Backend.observe_first`."""
        path = folder_of(kind, name)
        while True:
            async with self._session() as session:
                folder = await session.read(path)
                first = None if folder is None else await QueueView(session, path, folder).first()
            yield first
            await asyncio.sleep(OBSERVE_S)

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[ZooKeeperSession]:
        """Provides any session, for requests that do not belong to a holder or waiter."""
        with self._translating_errors(), (await self._pool.any()).reading() as session:
            yield session

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Translates kazoo errors that are raised inside the `with` block into Quorate errors."""
        try:
            yield
        except exceptions.SessionExpiredError as error:
            raise Unavailable(f"the request to {self!r} failed because the ZooKeeper session has expired") from error
        except exceptions.KazooException as error:
            message = f"{self!r} rejected the request: {type(error).__name__} {error}".rstrip()
            if isinstance(error, exceptions.NoAuthError):
                message += "; log in as the user who created the lock, or let that user add you to the ACL of its znode under /quorate"
            kind = Forbidden if isinstance(error, exceptions.NoAuthError | exceptions.AuthFailedError) else own_refusal
            raise kind(message) from error


class ZooKeeperJobRecords(JobRecords):
    """Runs the requests of job_records.py in the sessions of a backend."""

    def __init__(self, backend: ZooKeeperBackend) -> None:
        self._backend = backend

    async def read(self, name: str | None) -> dict[str, str]:
        async with self._backend._session() as session:
            return await read_records(session, name)

    async def write(self, name: str, record: str, hold: LockHandle) -> bool:
        assert isinstance(hold, ZooKeeperHandle), hold
        with self._backend._translating_errors():
            return await write_record(hold._session, name, record, hold._waiter.path)

    async def delete(self, name: str) -> bool:
        async with self._backend._session() as session:
            return await delete_record(session, name)


class Creation(NamedTuple):
    """A request that creates a contender's node."""

    call: ZooKeeperRequest
    prefix: str
    folder: Node
    """The lock's parent node, with the metadata (stat) that was read before this request and the data that this request writes."""
    lowest_number: int


class ZooKeeperWaiter(Waiter):
    def __init__(self, backend: ZooKeeperBackend, wanted: LockRequest) -> None:
        super().__init__(wanted, backend._timing, backend._task_prefix or backend.id)
        self.backend = backend
        self.folder = folder_of(wanted.kind, wanted.name)
        self.path = ""
        """The path of the node, once it is known."""
        self.token = 0
        self.was_missing = False
        """True if `remove` has found that another client had deleted the node."""
        self._id = uuid4().hex
        self._session: ZooKeeperSession | None = None
        self._creation: Creation | None = None

    def description(self) -> str:
        return f'{super().description()[:-1]}, "id": "{self._id}"}}'

    def on_session_lost(self) -> None:
        if self.path:  # A waiter that has no node yet continues with a new session.
            super().on_session_lost()

    async def _join_and_wait(self) -> LockHandle:
        if self.wanted.timeout != 0:
            return await self._acquire()
        try:
            async with inactivity_timeout(self._timing, lambda: 0 if self._session is None else self._session.response_count):
                return await self._acquire()
        except TimeoutError as error:
            if type(error) is not TimeoutError:
                raise  # Busy is a subclass of TimeoutError, and must propagate.
            raise Unavailable(f"{self.wanted}: {self.backend!r} did not respond within {INACTIVITY_S:g} s") from None

    async def _acquire(self) -> LockHandle:
        with self.backend._translating_errors():
            for _ in range(SESSION_COUNT_MAX):
                session = self._session = await self.backend._pool.get(self.wanted.ttl)
                session.dependents[self] = None
                with suppress(exceptions.SessionExpiredError):
                    await self._wait_for_turn(session, await self._join(session))
                    if session.is_usable:
                        return ZooKeeperHandle(self, session)
                del session.dependents[self]
                session.retire()
                if self.path or session.is_closed:
                    break
        self._is_session_lost = True
        raise self.failure_error()

    async def _join(self, session: ZooKeeperSession) -> Position:
        """Joins the wait queue. Exactly one node is created, even if the request has to be retried."""
        may_write_folder = True
        while True:
            folder = await self._open_folder(session)
            view = QueueView(session, self.folder, folder, self.wanted.permits)
            if self.wanted.timeout == 0 and view.count >= self.wanted.permits:
                await self._refuse_if_held(view)
            is_regular = view.is_regular and may_write_folder
            creation = self._creation = self._create(session, view, folder, is_regular=is_regular)
            try:
                written = await self._await_creation(session, creation)
            except exceptions.NoNodeError:
                continue  # The folder has just been deleted.
            except exceptions.NoAuthError:
                if not is_regular:
                    raise
                may_write_folder = False
                continue
            if not self.path:
                continue
            if is_regular and (written or await self._open_folder(session)).stat.czxid != folder.stat.czxid:
                await self.remove(session)  # The parent node was recreated, so other waiters would not find this node's name.
                self.path, self._creation = "", None
                continue
            return Position(session, self.folder, written or folder, self.wanted.permits, self.path.rpartition("/")[2])

    async def _open_folder(self, session: ZooKeeperSession) -> Node:
        while (folder := await session.read(self.folder)) is None:
            try:
                _, stat = await session.request(lambda client: client.create_async(self.folder, include_data=True))
            except exceptions.NodeExistsError:
                continue
            except exceptions.NoNodeError:
                await session.request(lambda client: create_shared(client, self.folder.rpartition("/")[0]))
                continue
            return Node(b"", stat)
        return folder

    async def _refuse_if_held(self, view: QueueView) -> None:
        """Raises Busy if the lock is held, without writing anything."""
        first = await view.first()
        if first is not None and view.count >= self.wanted.permits:
            self.record_queue(first, view.count)
            raise self.failure_error()

    def _create(self, session: ZooKeeperSession, view: QueueView, folder: Node, *, is_regular: bool) -> Creation:
        prefix = view.prefix if is_regular else self._id
        path, description, folder_data = f"{self.folder}/{prefix}-", self.description().encode(), view.folder_data()

        def create(client: KazooClient) -> IAsyncResult[Any]:
            if not is_regular:
                return client.create_async(path, description, ephemeral=True, sequence=True, include_data=True)
            transaction = client.transaction()
            transaction.create(path, description, ephemeral=True, sequence=True)
            transaction.set_data(self.folder, folder_data)
            return transaction.commit_async()

        return Creation(session.submit(create), prefix, Node(folder_data, folder.stat), view.end if is_regular else -(2**31))

    async def _await_creation(self, session: ZooKeeperSession, creation: Creation) -> Node | None:
        """Waits for the create request, and sets `path` and `token` if the node was created.

        Returns the updated parent node if the reply includes its stat, and otherwise None.
        """
        try:
            results = await creation.call.result()
        except exceptions.ConnectionLoss, exceptions.OperationTimeoutError, exceptions.SessionMovedError:
            await self._find(session, creation)
            return None
        for result in results:  # A failed transaction has an error for each of its operations.
            if isinstance(result, Exception) and not isinstance(result, exceptions.RolledBackError):
                raise result
        path, stat = results
        self._own(session, path, stat.mzxid)  # One transaction has one zxid, so the folder's mzxid is the node's czxid.
        return None if creation.prefix == self._id else Node(creation.folder.data, stat)

    async def _find(self, session: ZooKeeperSession, creation: Creation) -> None:
        await session.request(lambda client: client.sync_async(self.folder))  # The new server may lag behind.
        for name in sorted(await list_nodes(session, self.folder), key=number_of):
            path = f"{self.folder}/{name}"
            if name.startswith(creation.prefix) and number_of(name) >= creation.lowest_number and path not in session.own_paths:
                node = await session.read(path)
                if node is not None and self._id.encode() in node.data:
                    self._own(session, path, node.stat.czxid)
                    return

    def _own(self, session: ZooKeeperSession, path: str, token: int) -> None:
        self.path, self.token = path, token
        session.own_paths.add(path)

    async def _wait_for_turn(self, session: ZooKeeperSession, position: Position) -> None:
        try:
            has_waited, first_path = False, None
            while not await position.has_turn():
                self.record_queue(self._first, position.ahead_count)
                if first_path != position.first_path:
                    first_path = position.first_path
                    self.record_queue(
                        await (read_contender(session, first_path) if first_path else position.first(may_list=False)), position.ahead_count
                    )
                if self.wanted.timeout == 0:
                    raise self.failure_error()
                await position.changed.wait()
                has_waited = True
            if self.wanted.kind == "semaphore":
                check_permits(self.wanted, await position.oldest_holder())
            self.entered_ms = unix_ms() if has_waited else 0
        except NodeRemoved:
            raise LockLost(f"{self.wanted}: this process was removed from the wait queue by another client") from None
        finally:
            position.close()

    def _leave(self) -> None:
        if (session := self._session) is not None:
            session.dependents.pop(self, None)
            if self._creation is not None and not session.withdraw(self._creation.call):
                session.background.start(self.remove(session))

    async def remove(self, session: ZooKeeperSession) -> None:
        """Deletes the contender's node, even if the outcome of the create request is not yet known.

        If the deletion fails, ZooKeeper deletes the node when the session ends.
        """
        with suppress(exceptions.KazooException):
            if not self.path and self._creation is not None:
                await self._await_creation(session, self._creation)
            if path := self.path:
                session.own_paths.discard(path)
                first_attempt = session.submit(lambda client: client.delete_async(path), is_urgent=True)
                with suppress(exceptions.NoNodeError):
                    await session.finish(first_attempt)
                # A retried request also finds no node if the first attempt has deleted it.
                self.was_missing = isinstance(first_attempt.reply.result(), exceptions.NoNodeError)


class ZooKeeperHandle(LockHandle):
    """The handle of a lock that is held in ZooKeeper."""

    def __init__(self, waiter: ZooKeeperWaiter, session: ZooKeeperSession) -> None:
        super().__init__(waiter.token)
        self._waiter = waiter
        self._session = session
        session.dependents.pop(waiter)
        session.dependents[self] = None
        self._is_released = False
        self._watching = session.background.start(self._watch_node())

    @property
    def is_valid(self) -> bool:
        return self._left_ms > 0

    @property
    def _left_ms(self) -> int:
        return 0 if self.lost.is_set() else self._session.left_ms

    def _assured_s(self, ttl: float) -> float:
        return self._session.assured_ms / 1000

    def on_session_lost(self) -> None:
        self._watching.cancel()
        self.lose(CLOSED if self._session.is_closed else f"was not renewed for {self._waiter.wanted.ttl:g} s")

    async def _watch_node(self) -> None:
        """Watches the holder's node for a force-release. The node disappears only if the session ends or an operator deletes it."""
        await sleep(self._session.timing, SETTLED_MS)
        path, changed = self._waiter.path, asyncio.Event()
        try:
            if self._waiter.entered_ms:
                await self._describe()
            while all(await self._session.watch([path], changed)):
                await changed.wait()
                changed.clear()
        except exceptions.NoNodeError:
            pass
        except exceptions.KazooException:
            return  # If the session has ended, `on_session_lost` reports the loss.
        finally:
            self._session.forget(path, changed)
        self.lose(FORCE_RELEASED)

    async def release(self) -> None:
        if self._is_released:
            return
        self._is_released = True
        session = self._session
        session.dependents.pop(self, None)
        session.own_paths.discard(self._waiter.path)
        self._watching.cancel()
        if self.lost.is_set():
            return  # The node is gone, or will be deleted with the session.
        removing = session.background.start(self._waiter.remove(session))
        if session.is_connected:
            with suppress(TimeoutError):
                async with inactivity_timeout(session.timing, lambda: session.response_count):
                    await asyncio.wait([removing])
        if self._waiter.was_missing:
            self.lose(FORCE_RELEASED)

    async def proclaim(self, note: str) -> None:
        self._waiter.note = note
        # After these errors the lock is lost, which is reported separately.
        with self._waiter.backend._translating_errors(), suppress(exceptions.NoNodeError, exceptions.SessionExpiredError):
            await self._describe()

    async def _describe(self) -> None:
        path, description = self._waiter.path, self._waiter.description().encode()
        await self._session.request(lambda client: client.set_async(path, description))
