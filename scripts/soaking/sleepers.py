"""The application's sleeping groups, which it writes to only while they are asleep.

Invariant: a group holds every acknowledged write and no refused one, and all of its replicas fall asleep once the cluster is healed.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import count

import aiohttp

from quorate import Client, QuorateError
from soaking.resources import metric

SLEEPING_GROUPS = ("sleeper1", "sleeper2")
PREFIX = "woken/"
METRICS_S = 1.0
"""The time after which a node counts as down or paused."""


class Sleeper:
    def __init__(self, client: Client, name: str, http_addresses: Sequence[str]) -> None:
        self._group, self.name, self._http_addresses = client.group(name), name, http_addresses
        self._numbers = count()
        self._acknowledged: set[str] = set()
        self._possible: set[str] = set()

    async def _asleep_count(self) -> float:
        async def is_asleep(address: str) -> float:
            with suppress(aiohttp.ClientError, TimeoutError):
                return sum(await asyncio.wait_for(metric(address, f'quorate_is_asleep{{group="{self.name}"}}'), METRICS_S))
            return 0

        return sum(await asyncio.gather(*map(is_asleep, self._http_addresses)))

    async def wake(self) -> bool:
        """Writes a new key if a majority of the replicas are asleep, and returns True if it did."""
        if await self._asleep_count() <= len(self._http_addresses) / 2:
            return False
        key = f"{PREFIX}{next(self._numbers)}"
        self._possible.add(key)
        try:
            await self._group.put(key, key)
        except QuorateError as error:
            if error.definite:
                self._possible.remove(key)
            raise
        self._acknowledged.add(key)
        return True

    async def problems(self) -> list[str]:
        if await self._asleep_count() < len(self._http_addresses):
            return [f"The idle group {self.name} does not fall asleep on every node."]
        stored = {item.text for item in (await self._group.range(prefix=PREFIX)).items}
        lost = [f"The group {self.name} has lost the write of {key}." for key in self._acknowledged - stored]
        return lost + [f"The group {self.name} contains {key}, which was refused or deleted." for key in stored - self._possible]

    async def clear(self) -> None:
        await self._group.delete_prefix(PREFIX)
        self._acknowledged.clear()
        self._possible.clear()
