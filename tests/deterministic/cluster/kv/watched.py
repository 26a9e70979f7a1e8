"""A key-value machine, its watch hub, and a client that takes a limited number of batches."""

from collections import Counter, deque

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watches import Batch, Sink, Watcher, WatchHub
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation, encode
from quorate.cluster.kv_api.decoding import decode_batch
from quorate.cluster.kv_api.results import WatchBatch, WatchEvent
from quorate.errors import QuorateError
from tests.contracts.machine import entry


class Client(Sink):
    """A sink that takes `room` batches."""

    def __init__(self, hub: WatchHub, room: int = 1_000_000) -> None:
        super().__init__(hub)
        self.room = room
        self.batches: list[WatchBatch] = []
        self.error: QuorateError | None = None

    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        assert self.watchers.get(watcher.id) is watcher, "nothing follows the end"
        if not self.room:
            return False
        self.batches.append(decode_batch(batch.encoded(watcher.with_previous)))
        self.room -= 1
        return True

    def end(self, watcher: Watcher, error: QuorateError) -> None:
        self.error = error

    @property
    def events(self) -> list[WatchEvent]:
        return [event for batch in self.batches for event in batch.events]

    @property
    def seen(self) -> list[tuple[int, bytes]]:
        return [(event.revision, event.key) for event in self.events]


class World:
    def __init__(self) -> None:
        self.machine = KeyValueMachine()
        self.jobs = deque()
        self.hub = WatchHub(self.machine, lambda job, _: self.jobs.append(job), Counter())
        self.index = 0

    def do(self, *done: Operation) -> None:
        for operation in done:
            self.index += 1
            self.machine.apply(entry(self.index, encode(operation)))

    def puts(self, count: int, key: bytes = b"k") -> None:
        data = encode(commands.put(key, b"v"))
        for _ in range(count):
            self.index += 1
            self.machine.apply(entry(self.index, data))

    def watch(
        self, bounds: tuple[bytes, bytes] = (b"", b""), from_revision: int = 0, room: int = 1_000_000, previous: bool = True
    ) -> tuple[Client, Watcher]:
        client, watcher = Client(self.hub, room), Watcher(0, *bounds, previous=previous)
        client.watch(watcher, from_revision)
        return client, watcher

    def step(self) -> bool:
        """Runs one step, and returns True if more are scheduled."""
        if not self.hub.is_following or not self.jobs:
            self.hub.advance()
        else:
            self.jobs.popleft()()
        return bool(self.jobs)

    def settle(self) -> int:
        """Runs all steps, and returns their number."""
        count = 1
        while self.step():
            count += 1
        return count
