"""An in-process backend that counts the log entries that a cluster would write."""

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
    """Counts log entries, excluding the leases that were granted beforehand."""

    store: CountingStore

    def __init__(self) -> None:
        super().__init__(CountingStore())

    async def entries(self) -> int:
        """Returns the number of entries since the previous call."""
        await self.sessions.get(10)
        found, self.store.entry_count = self.store.entry_count, 0
        return found
