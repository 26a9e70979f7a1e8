"""The backend that stores locks, semaphores and elections in a key-value store. The algorithm is in recipe.py."""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from secrets import token_hex

from quorate.cluster.client.client import Client
from quorate.cluster.client.transaction import create_revision
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import KEY_BYTES_MAX
from quorate.cluster.kv_api.results import KeyValue
from quorate.errors import BadRequest, Compacted, TooLarge
from quorate.forks import call_in_forked_child
from quorate.primitives.backends.interface import KINDS, PREFIX, Backend, Contender, JobRecords, LockHandle, LockRequest, prefix_of
from quorate.primitives.backends.keys.entry import ID_BYTES, QueueEntry
from quorate.primitives.backends.keys.job_records import KeyJobRecords
from quorate.primitives.backends.keys.lock_delay import DelayedWaiter, MarkedEntry
from quorate.primitives.backends.keys.recipe import KeyWaiter
from quorate.primitives.backends.keys.sessions import LeaseSessionPool
from quorate.primitives.backends.keys.store import ClientStore, KeyStore
from quorate.primitives.backends.keys.wait_queue import describe, first_of, queue_of, queues_of, read_queue
from quorate.primitives.backends.waiter import SETTLED_MS, contender_of


class KeyBackend(Backend):
    """A lock backend that uses either a cluster's key-value store, through one client, or the store of an `InMemoryBackend`."""

    def __init__(self, store: KeyStore, *, settled_ms: int = SETTLED_MS) -> None:
        self.store = store
        self.settled_ms = settled_ms
        self.id = f"{store.rng.getrandbits(32):08x}"
        """A random ID that distinguishes the tasks of this process from the tasks of other processes."""
        self.sessions = LeaseSessionPool(store)
        self.kept: dict[object, object] = {}
        """Objects that other modules cache for the lifetime of this backend, each under its own key."""
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        """Generates a new ID after a fork. Forked workers have tasks with the same names, and deadlock detection must tell them apart."""
        self.id = token_hex(4)

    def __repr__(self) -> str:
        return repr(self.store)

    def _check(self, wanted: LockRequest) -> None:
        if (excess := len(prefix_of(wanted.kind, wanted.name)) + ID_BYTES - KEY_BYTES_MAX) > 0:
            size = len(str(wanted.name).encode())
            raise TooLarge(f"the {wanted.kind} name must be at most {size - excess} bytes, got {size}")
        super()._check(wanted)

    async def acquire(self, wanted: LockRequest) -> LockHandle:
        if isinstance(self.store, ClientStore):
            self.store.client._reopen_if_loop_closed()  # This refuses another thread's loop before the request joins a shared batch.
        process = self._task_prefix or self.id
        if wanted.delay:
            return await DelayedWaiter(MarkedEntry(self.store, self.sessions, wanted), process, self.settled_ms).acquire()
        return await KeyWaiter(QueueEntry(self.store, self.sessions, wanted), process, self.settled_ms).acquire()

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        return [contender for _, contender in queue_of(await read_queue(self.store, prefix_of(kind, name)))]

    def _job_records(self) -> JobRecords:
        return KeyJobRecords(self.store)

    async def _all_contenders(self, count_max: int) -> dict[tuple[str, str], list[Contender]]:
        items: list[KeyValue] = []
        for kind in KINDS:
            start, end = commands.prefix(f"{PREFIX}{kind}/".encode())
            # Keys that are not contenders, such as the markers of lock delays, must not count toward the limit.
            while len(items) < count_max:
                found = await self.store.range(start, end)
                items += [item for item in found.items if item.lease and item.value]
                if not found.more:
                    break
                start = found.items[-1].key + b"\0"
        return queues_of(items, contender_of)

    async def _force_release(self, kind: str, name: str, token: int) -> None:
        for key, contender in queue_of(await read_queue(self.store, prefix_of(kind, name))):
            if contender.token == token:
                await self.store.transaction([create_revision(key).equals(token)], [commands.delete(key)])

    async def observe(self, kind: str, name: str) -> AsyncIterator[Sequence[Contender]]:
        prefix = prefix_of(kind, name)
        start, end = commands.prefix(prefix)
        while True:
            found = await read_queue(self.store, prefix)
            yield [contender for _, contender in queue_of(found)]
            items = {item.key: item for item in found.items}
            try:
                async with self.store.watch(start=start, end=end, from_revision=found.revision + 1) as changes:
                    async for event in changes:
                        items.pop(event.key, None)
                        if event.current is not None:
                            items[event.key] = event.current
                        yield [contender for _, contender in queue_of(found._replace(items=tuple(items.values())))]
            except Compacted:
                continue  # The watch fell behind during a long disconnection, so the queue is read again.

    async def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        prefix = prefix_of(kind, name)
        while True:
            state = await describe(self.store, prefix)
            yield first_of(state)
            start, end = commands.single(state.first_key) if state.first_key else commands.prefix(prefix)
            with suppress(Compacted):
                async with self.store.watch(start=start, end=end, from_revision=state.revision + 1) as changes:
                    await anext(changes)


def backend_of(on: Client | Backend) -> Backend:
    """Returns the backend for a primitive's `on` argument, which is either a backend or a client. Each client has only one backend, so that
    its locks share leases.
    """
    if isinstance(on, Backend):
        return on
    if not isinstance(on, Client):
        raise BadRequest(
            f"`on` must be an asyncio client or backend, got a value of type {type(on).__name__}; pass a database URL or an engine as "
            "SqlBackend(...). For a synchronous client or backend, import the primitive from `quorate.sync`"
        )
    backend = on.kept.get(KeyBackend)
    if not isinstance(backend, KeyBackend):
        backend = on.kept[KeyBackend] = KeyBackend(ClientStore(on))
        on.at_close.append(backend.sessions.close)
    return backend


def key_backend(on: Client | Backend) -> KeyBackend:
    """Returns the `KeyBackend` for a primitive's `on` argument. Raises BadRequest for a backend without Quorate's key-value store, such as
    Redis.
    """
    backend = backend_of(on)
    if not isinstance(backend, KeyBackend):
        raise BadRequest(f"this primitive requires a Quorate cluster or an InMemoryBackend, got {backend!r}")
    return backend
