"""Directories, which list the instances of services. A cluster's directory is read once, and then kept up to date by a watch.

While the cluster is unreachable, a directory keeps its last known contents. `age_s` is the time since the contents were last confirmed.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import suppress
from operator import attrgetter

from quorate.clock import sleep
from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import backoff_ms
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.results import KeyValue, RangeResult, WatchEvent
from quorate.errors import BadRequest, Forbidden, QuorateError, Unavailable
from quorate.primitives.backends.interface import Backend
from quorate.primitives.backends.keys.backend import key_backend
from quorate.primitives.backends.keys.store import KeyStore, read_range
from quorate.primitives.backends.per_loop import is_running
from quorate.primitives.balancing.balancer import checked_instance
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.blocks import time_limit
from quorate.primitives.discovery.records import SERVICES, Record, by_service, check_address, check_service, decode, representative
from quorate.primitives.gossip.gossip import Gossip
from quorate.protocols.gossip import Peer

FIRST_READ_S_MAX = 5.0
"""The maximum time that the first caller waits for the initial read from the cluster."""
CHANGES_MAX = 16
"""The number of recent changes that a directory keeps. A reader that has missed more changes than this must reread all instances."""

Services = Mapping[str, tuple[Record, ...]]
Change = tuple[str, Record | None]
"""An address and its new record, which is None after a deregistration."""


class Directory(ABC):
    """A source of service instances, covering either all services or a single service."""

    async def ready(self) -> None:  # noqa: B027  # Most directories are ready immediately.
        """Waits until the instances are known. Raises Unavailable after a timeout."""

    @property
    @abstractmethod
    def services(self) -> Services:
        """The instance records, keyed by service name. Each change produces a new mapping object."""

    @abstractmethod
    def watch(self) -> AsyncIterator[Services]:
        """Yields the services, immediately and after each change. Several changes may be coalesced."""

    @property
    def version(self) -> int:
        """A number that changes whenever the directory changes. Unlike `services`, it can be read in constant time."""
        return 0

    def changes_since(self, version: int) -> list[Change] | None:
        """Returns the changes since `version` in their order, or None if they are not known.

        This method is valid only for the directory of a single service.
        """
        return None

    @property
    def revision(self) -> int:
        """A number that grows with each change, or 0 if the directory has no revisions."""
        return 0

    @property
    def age_s(self) -> float:
        """The time in seconds since the contents were last confirmed, or 0 if that time is unknown.

        The age keeps growing until `confirm` is called, even if nothing changes.
        """
        return 0.0

    async def confirm(self) -> None:  # noqa: B027  # Not every directory has a source to query.
        """Queries the source to confirm that the contents are current."""


class StaticDirectory(Directory):
    """A fixed list of instances that the caller supplies."""

    def __init__(self, service: str, instances: Iterable[str | Instance]) -> None:
        if not isinstance(instances, Iterable):
            raise BadRequest(
                f"`on` must be an asyncio client, a backend, a Gossip or a list of addresses, got {instances!r:.80}; for a synchronous "
                "client, import ServiceClient from `quorate.sync`"
            )
        self._services = by_service(Record(service, checked_instance(each)) for each in instances)

    @property
    def services(self) -> Services:
        return self._services

    async def watch(self) -> AsyncIterator[Services]:
        yield self._services


class GossipDirectory(Directory):
    """A directory of the services that gossip members provide.

    A member provides a service by setting a tag whose name is the service name and whose value is the instance's address.
    """

    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip
        self._view: int | None = None
        self._services: Services = {}

    @property
    def version(self) -> int:
        return self._gossip._view

    @property
    def services(self) -> Services:
        if self._view != self._gossip._view:
            self._view = self._gossip._view
            self._services = by_service(record for member in self._gossip.members.values() for record in records_of(member))
        return self._services

    async def watch(self) -> AsyncIterator[Services]:
        yield self.services
        async for _ in self._gossip.events():
            yield self.services


def records_of(member: Peer) -> Iterator[Record]:
    for name, address in member.tags.items():
        with suppress(BadRequest):  # The tag does not describe a service.
            yield Record(check_service(name), Instance(check_address(address), zone=member.tags.get("zone", "")), who=member.name)


class KeyDirectory(Directory):
    """A directory of the instances that are registered in the keys of a cluster."""

    def __init__(self, store: KeyStore, service: str = "") -> None:
        """Creates a directory of all services or, if `service` is given, of only that service."""
        self._store = store
        self._start, self._end = commands.prefix(SERVICES + (f"{service}\0".encode() if service else b""))
        self._what = service or "any service"
        self._items: dict[bytes, KeyValue] = {}
        self._records: dict[bytes, Record] = {}
        """The decoded items, in the order in which they were last written."""
        self._by_address: dict[str, dict[bytes, Record]] = {}
        """The decoded records, grouped by address. After a process restarts, its address has several records until the old key expires."""
        self._version = 0
        self._changes: deque[list[Change]] = deque(maxlen=CHANGES_MAX)
        """The changes of each recent version of the directory."""
        self._services: Services | None = None
        """The cached result of `services`. It is reset to None whenever a registration changes."""
        self._changed = asyncio.Event()
        """The event that signals the next change. Each change sets the event and then replaces it with a new event."""
        self._is_known = asyncio.Event()
        self._revision = self._read_revision = 0
        """The revision of the last known change, and the revision of the last full read."""
        self._confirmed_ms = 0
        self._following: asyncio.Task[None] | None = None
        self._failure: QuorateError | None = None

    async def ready(self) -> None:
        if not is_running(self._following):  # This is the first call, or the first since the client was restarted.
            self._changed, self._is_known, self._failure = asyncio.Event(), asyncio.Event(), None
            self._following = self._store.background.start(self._follow())
        if not self._is_known.is_set():
            async with time_limit(self._store.timing, FIRST_READ_S_MAX, self._unknown):
                await self._is_known.wait()

    @property
    def services(self) -> Services:
        if self._services is None:
            self._services = by_service(self._records.values())
        return self._services

    async def watch(self) -> AsyncIterator[Services]:
        await self.ready()
        while True:
            changed = self._changed
            yield self.services
            await changed.wait()

    @property
    def version(self) -> int:
        return self._version

    def changes_since(self, version: int) -> list[Change] | None:
        first_index = len(self._changes) - (self._version - version)
        if first_index < 0:
            return None
        return [change for changes in list(self._changes)[first_index:] for change in changes]

    def _unknown(self) -> QuorateError:
        kind = Forbidden if isinstance(self._failure, Forbidden) else Unavailable
        return kind(f"cannot read the instances of {self._what} from the cluster: {self._failure or 'no response yet'}")

    @property
    def revision(self) -> int:
        return self._revision

    @property
    def age_s(self) -> float:
        return (self._store.timing.now_ms() - self._confirmed_ms) / 1000

    async def confirm(self) -> None:
        sent_ms = self._store.timing.now_ms()
        found = await read_range(self._store, self._start, self._end)
        if found.revision >= self._revision:  # Otherwise the watch is already ahead of this read.
            self._replace(found)
        self._confirmed_ms = sent_ms

    async def _follow(self) -> None:
        failed_count = 0
        while True:
            try:
                sent_ms = self._store.timing.now_ms()
                found = await read_range(self._store, self._start, self._end)
                self._replace(found)
                self._confirmed_ms = sent_ms
                self._is_known.set()
                failed_count = 0
                async with self._store.watch(start=self._start, end=self._end, from_revision=found.revision + 1) as changes:
                    async for event in changes:
                        self._apply(event)
            except QuorateError as error:
                self._failure = error
                await sleep(self._store.timing, backoff_ms(failed_count, self._store.rng))
                failed_count += 1

    def _replace(self, found: RangeResult) -> None:
        items = {item.key: item for item in found.items}
        self._revision = self._read_revision = found.revision
        if items != self._items or not self._is_known.is_set():
            self._items, self._records, self._by_address = {}, {}, {}
            self._changes.clear()
            for item in sorted(items.values(), key=attrgetter("mod_revision")):
                self._add(item)
            self._publish()

    def _apply(self, event: WatchEvent) -> None:
        if event.revision <= self._read_revision:
            return
        self._revision = event.revision
        self._items.pop(event.key, None)
        before = self._records.pop(event.key, None)
        if before is not None:
            same = self._by_address[before.instance.address]
            del same[event.key]
            if not same:
                del self._by_address[before.instance.address]
        if event.current is not None:
            self._add(event.current)
        changed = {record.instance.address: None for record in (before, self._records.get(event.key)) if record is not None}
        self._changes.append([(each, representative(left.values()) if (left := self._by_address.get(each)) else None) for each in changed])
        self._publish()

    def _add(self, item: KeyValue) -> None:
        self._items[item.key] = item
        record = decode(item.key.removeprefix(SERVICES).partition(b"\0")[0].decode("utf-8", "replace"), item.value)
        if record is not None:
            self._records[item.key] = self._by_address.setdefault(record.instance.address, {})[item.key] = record

    def _publish(self) -> None:
        self._version += 1
        self._services = None
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


def directory_of(on: Client | Backend | Gossip, service: str = "") -> Directory:
    """Returns the directory of one service, or of all services. Callers with the same client and service share one directory."""
    if isinstance(on, Gossip):
        return GossipDirectory(on)
    backend = key_backend(on)
    kept = backend.kept.get((KeyDirectory, service))
    if not isinstance(kept, KeyDirectory):
        kept = backend.kept[KeyDirectory, service] = KeyDirectory(backend.store, service)
    return kept
