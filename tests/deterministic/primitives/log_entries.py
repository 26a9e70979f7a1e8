"""A place in this process that counts what would be log entries on a cluster."""

from quorate import ManualClock
from quorate.cluster.kv_api.commands import Operation
from quorate.primitives.backends.keys.backend import KeyBackend
from quorate.primitives.backends.memory import MemoryStore


class CountingStore(MemoryStore):
    def __init__(self) -> None:
        super().__init__(ManualClock())
        self.entry_count = 0

    def write(self, operation: Operation) -> bytes:
        self.entry_count += 1
        return super().write(operation)


class CountingBackend(KeyBackend):
    """Leases are granted before it counts."""

    store: CountingStore

    def __init__(self) -> None:
        super().__init__(CountingStore())

    async def entries(self) -> int:
        """Since the last time."""
        await self.sessions.get(10)
        found, self.store.entry_count = self.store.entry_count, 0
        return found
