"""Stores the records of `OncePerPeriod` in Redis. scripts.py has the checks that make a write conditional on the job's lock."""

import asyncio

from quorate.primitives.backends.interface import JobRecords, LockHandle
from quorate.primitives.backends.redis.connector import RedisConnector
from quorate.primitives.backends.redis.entry import RedisHandle
from quorate.primitives.backends.redis.pipeline import Priority, Request
from quorate.primitives.backends.redis.scripts import (
    DELETE_RECORD,
    READ_RECORD,
    WRITE_RECORD,
    key_of,
)


class RedisJobRecords(JobRecords):
    """Stores the record of each job in a hash that never expires. On Redis Cluster, the hash is in the slot of the job's lock."""

    def __init__(self, backend: RedisConnector) -> None:
        self._backend = backend

    async def read(self, name: str | None) -> dict[str, str]:
        names = [job for _, job in await self._backend._scan("once")] if name is None else [name]
        found = await asyncio.gather(*(self._backend.run(READ_RECORD, [self._key(job)]) for job in names))
        records = {job: fields[0] for job, fields in zip(names, found) if fields}
        return {job: record if isinstance(record, str) else record.decode(errors="replace") for job, record in records.items()}

    async def write(self, name: str, record: str, hold: LockHandle) -> bool:
        assert isinstance(hold, RedisHandle), hold
        backend, entry = self._backend, hold._entry
        entry.write_count += 1
        keys, arguments = [*backend._keys_of("lock", name), self._key(name)], (entry.id, 1, entry.ttl_ms, entry.write_count, record)

        async def attempt() -> bool:
            [is_held] = await backend._call(Request.of_script(WRITE_RECORD, keys, *arguments, priority=Priority.HOLDER))
            return bool(is_held)

        return await self._write_with_retries(name, hold, attempt)

    async def delete(self, name: str) -> bool:
        if not (fields := await self._backend.run(READ_RECORD, [self._key(name)])):
            return False
        _, writer, number = fields
        queue, *_ = self._backend._keys_of("lock", name)
        await self._backend.run(DELETE_RECORD, [self._key(name), queue], writer, number)
        return True

    def _key(self, name: str) -> str:
        return key_of("once", "lock", name, is_tagged=self._backend._is_cluster)
