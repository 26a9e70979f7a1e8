"""Stores the records of `OncePerPeriod` in a key-value store, with one key for each job.

Invariant: a record changes only in a transaction that checks the writer's key in the lock's queue. The client's session applies a retried
transaction only once.
"""

from quorate.cluster.client.transaction import exists
from quorate.cluster.kv_api import commands
from quorate.primitives.backends.interface import PREFIX, JobRecords, LockHandle, prefix_of
from quorate.primitives.backends.keys.handle import KeyHandle
from quorate.primitives.backends.keys.store import KeyStore, read_range

KIND = "once"


class KeyJobRecords(JobRecords):
    def __init__(self, store: KeyStore) -> None:
        self._store = store

    async def read(self, name: str | None) -> dict[str, str]:
        prefix = f"{PREFIX}{KIND}/".encode()
        found = await read_range(self._store, *(commands.prefix(prefix) if name is None else commands.single(prefix_of(KIND, name))))
        return {item.key[len(prefix) : -1].decode(errors="replace"): item.value.decode(errors="replace") for item in found.items}

    async def write(self, name: str, record: str, hold: LockHandle) -> bool:
        assert isinstance(hold, KeyHandle), hold
        return (await self._store.transaction([exists(hold.entry.key)], [commands.put(prefix_of(KIND, name), record)])).succeeded

    async def delete(self, name: str) -> bool:
        return bool((await self._store.delete(prefix_of(KIND, name))).deleted)
