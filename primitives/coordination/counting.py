"""Latches and counters, which any number of processes count at once without waiting for each other.

The rule: nobody reads a number to write the next one. Each put of a key raises its version by one, in the log, so to count is to put.
"""

from collections.abc import Sequence
from contextlib import suppress

from quorate.cluster.client import Client
from quorate.cluster.client.transaction import version
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation, single
from quorate.cluster.kv_api.results import KeyValue, RangeResult, WatchEvent
from quorate.errors import BadRequest, QuorateError
from quorate.primitives.backends.interface import Backend, checked_count, prefix_of
from quorate.primitives.backends.keys.backend import key_place
from quorate.primitives.backends.keys.store import change, found_in
from quorate.primitives.blocks import time_limit
from quorate.primitives.errors import Busy

AMOUNT_BITS_MAX = 63
"""Amounts are signed 64-bit integers, as other languages have them. The sum is not bounded."""
WATCHED_COUNTS_MAX = 16
"""A latch's waiter follows every count only if at most this many are missing. Otherwise each count would cost a message per waiter."""
RECHECK_S = 5.0
"""How often the other waiters read the count. Clients of the previous release, and those with another count, do not signal the opening."""
LAST_READ_S_MAX = 1.0
"""How long such a waiter's last read may take after its timeout."""


class Latch:
    """Opens when `count_down` has been called `count` times, and stays open until `reset`. All users of a name give the same count.

    It counts calls, not callers: a process that crashes after `count_down` and repeats its work counts twice."""

    def __init__(self, name: str, *, count: int, on: Client | Backend) -> None:
        self.name = name
        self.count = checked_count("count", count)
        self._key = prefix_of("latch", name)
        self._opened = self._key + b"opened"
        """Written, with the count as its value, by the call that opens the latch. Watching it spares a waiter all the earlier calls."""
        self._place = key_place(on)

    def __repr__(self) -> str:
        return f"<Latch {self.name} count={self.count} on {self._place!r}>"

    async def count_down(self) -> None:
        """Count once, even if the request has to be repeated. Raises Uncertain if the cluster did not reply in time."""
        counting = commands.put(self._key, b"")
        opening = commands.put(self._opened, str(self.count))
        await self._place.store.transaction([version(self._key).below(self.count - 1)], [counting], [counting, opening])

    async def remaining(self) -> int:
        """Return the number of calls of `count_down` that are still missing, which is 0 once the latch is open."""
        return self._missing_from((await self._read()).items)

    async def wait(self, *, timeout: float | None = None) -> None:
        """Wait until the latch is open. Raises Busy after `timeout` seconds; 0 does not wait and None waits for ever."""
        store = self._place.store
        found = await self._read()
        missing = self._missing_from(found.items)

        def is_open(event: WatchEvent) -> bool:
            nonlocal missing
            missing = self._missing_from([] if event.current is None else [event.current])
            return not missing

        if missing and timeout != 0:
            with suppress(Busy):
                async with time_limit(store.timing, timeout, Busy):
                    while missing:
                        is_near = missing <= WATCHED_COUNTS_MAX
                        if await (change(store, *single(self._key), found.revision, is_open) if is_near else self._opens(found.revision)):
                            return
                        found = await self._read()
                        missing = self._missing_from(found.items)
            if missing > WATCHED_COUNTS_MAX:  # This waiter has not followed the count.
                with suppress(QuorateError):
                    async with time_limit(store.timing, LAST_READ_S_MAX, Busy):
                        missing = await self.remaining()
        if missing:
            raise Busy(f"latch {self.name} is closed: {missing} of {self.count} are still to come")

    async def reset(self) -> None:
        """Close the latch and start counting again. This also deletes its keys. Tasks that are waiting go on waiting."""
        await self._place.store.transaction([], [commands.delete(self._key), commands.delete(self._opened)])

    async def _opens(self, revision: int) -> bool:
        """Wait for the call that opens the latch. Return False when it is time to read the count instead."""

        def is_enough(event: WatchEvent) -> bool:
            return event.current is not None and int(event.current.value) >= self.count

        with suppress(Busy):
            async with time_limit(self._place.store.timing, RECHECK_S, Busy):
                return await change(self._place.store, *single(self._opened), revision, is_enough)
        return False

    async def _read(self) -> RangeResult:
        return await self._place.store.range(*single(self._key))

    def _missing_from(self, items: Sequence[KeyValue]) -> int:
        return max(0, self.count - (items[0].version if items else 0))


class Counter:
    """A whole number that any number of processes add to at once.

    To add is one log entry, however many do it, and to read is none. The number is kept as one key for each power of two: the key's version
    says how often that power was added. What was subtracted has keys of its own."""

    def __init__(self, name: str, *, on: Client | Backend) -> None:
        self.name = name
        self._prefix = prefix_of("counter", name)
        self._place = key_place(on)
        self._powers = {self._key(sign, bit): sign << bit for sign in (1, -1) for bit in range(AMOUNT_BITS_MAX)}

    def __repr__(self) -> str:
        return f"<Counter {self.name} on {self._place!r}>"

    async def add(self, amount: int = 1) -> int:
        """The sum after it. Added once, also if the reply was lost; Uncertain if no answer came in time."""
        result = await self._place.store.transaction([], [*self._puts(amount), commands.range(prefix=self._prefix)])
        return self._sum(found_in(result))

    async def get(self) -> int:
        """The sum of all that was added before."""
        return self._sum(await self._place.store.range(prefix=self._prefix))

    async def compare_and_swap(self, *, expected: int, value: int) -> bool:
        """Make it `value` if it is `expected`; whether it was."""
        while True:
            found = await self._place.store.range(prefix=self._prefix)
            if self._sum(found) != expected:
                return False
            versions = {item.key: item.version for item in found.items}
            unchanged = [version(key).equals(versions.get(key, 0)) for key in self._powers]
            result = await self._place.store.transaction(unchanged, self._puts(value - expected))
            if result.succeeded:
                return True

    def _key(self, sign: int, bit: int) -> bytes:
        return self._prefix + f"{'-' if sign < 0 else '+'}{bit:02}".encode()

    def _puts(self, amount: int) -> list[Operation]:
        if abs(amount) >> AMOUNT_BITS_MAX:
            raise BadRequest(f"an amount has at most {AMOUNT_BITS_MAX} bits, not {amount.bit_length()}")
        return [commands.put(self._key(amount, bit), b"") for bit in range(AMOUNT_BITS_MAX) if abs(amount) >> bit & 1]

    def _sum(self, found: RangeResult) -> int:
        return sum(self._powers[item.key] * item.version for item in found.items)
