"""Lock delay, as in Chubby: after a holder has died without releasing the lock, the lock stays unavailable for `delay` seconds.

A holder writes a marker key next to its own key and deletes both together. The marker has no lease, so a dead holder leaves it behind.
"""

from quorate.clock import sleep, to_ms
from quorate.cluster.client.transaction import create_revision, exists
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Comparison, Operation
from quorate.cluster.kv_api.results import RangeResult
from quorate.primitives.backends.keys.entry import QueueEntry
from quorate.primitives.backends.keys.recipe import KeyWaiter

MARKER = b"mark"
"""The suffix of the marker key. It is appended to the queue's prefix in place of a contender's ID."""


class MarkedEntry(QueueEntry):
    @property
    def removal(self) -> list[Operation]:
        return [*super().removal, commands.delete(self.prefix + MARKER)]

    @property
    def _removal_conditions(self) -> list[Comparison]:
        return [exists(self.key)]  # Once this key is gone, the marker may be that of the next holder.

    async def _send_removal(self) -> object:
        return (await self.store.transaction(self._removal_conditions, self.removal, super().removal)).results[0]


class DelayedWaiter(KeyWaiter):
    _may_have_mark = False
    """True if a marker key may exist. It is False if the queue was found empty when this waiter's key was written."""
    _is_delayed = False

    def _on_timeout(self) -> None:
        # Each waiter starts the delay anew, so a timeout that is shorter than the delay would keep the lock unavailable forever.
        if not self._is_delayed:
            super()._on_timeout()

    def _obstacle(self, silence: str) -> str:
        if self._is_delayed:
            return f"{self.wanted} is in its lock delay of {self.wanted.delay:g} s, because its last holder did not release it"
        return super()._obstacle(silence)

    async def _wait_for_turn(self, before: RangeResult) -> int:
        self._may_have_mark = True
        return await super()._wait_for_turn(before)

    async def _acquire(self) -> int:
        token = await super()._acquire()
        store, key, mark = self.entry.store, self.entry.key, self.entry.prefix + MARKER
        if self._may_have_mark and (await store.range(*commands.single(mark))).items:
            self._is_delayed = True
            await sleep(store.timing, to_ms(self.wanted.delay))
        # The marker has no lease. `keep_lease` is set only so that the write counts as a coordination command, which the store accepts even
        # when its storage quota is exceeded.
        marking = commands.put(mark, key, keep_lease=True)
        # If an operator has deleted the key during the delay, the next waiter is about to acquire the lock.
        if not (await store.transaction([create_revision(key).equals(token)], [marking])).succeeded:
            raise self.entry.removed()
        return token
