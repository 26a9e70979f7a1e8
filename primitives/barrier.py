"""A double barrier: so many parties begin a block together, and end it together.

A round is kept as one key that counts, and one key for each party, on its lease. The count is raised by each that comes and by each that
is done: at `parties` all are in, at twice that all are done, and the last one removes the round. The rule: a party's key goes before that
only if the party has died or given up. Then nobody of the round waits any longer, and who comes later begins another one.
"""

import asyncio
from collections.abc import Coroutine
from types import TracebackType
from typing import TypeVar

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import to_ms
from quorate.cluster.client.transaction import create_revision, version
from quorate.cluster.service import commands
from quorate.cluster.service.commands import Comparison, Operation, RangeResult, WatchEvent, absent, prefix
from quorate.cluster.wire.errors import BadRequest, LeaseNotFound, QuorateError, Uncertain
from quorate.primitives.errors import BarrierBroken, Busy
from quorate.primitives.interruption import Interruption
from quorate.primitives.locks import TTL_S
from quorate.primitives.places.place import Place, prefix_of
from quorate.primitives.places.sessions import Session
from quorate.primitives.places.waiter import this_process
from quorate.primitives.waiting import change, found_in, key_place, time_limit

T = TypeVar("T")


class Barrier:
    """`async with` it in each of the parties. All that use it name the same number. The block is given the party's number, from 0.

    Two log entries for each party, and one more for the round; each arrival is told to all that wait. It can be used again at once.
    `timeout`: seconds to wait for the others, at the beginning and at the end; then Busy, and the others get BarrierBroken. So they do when
    a party dies, `ttl` seconds later, or when its block raises. A block that has begun is not interrupted: it learns at its end."""

    def __init__(self, name: str, *, parties: int, on: Client | Place, ttl: float = TTL_S, timeout: float | None = None) -> None:
        if parties < 1:
            raise BadRequest(f"a barrier has at least one party, not {parties}")
        if timeout is not None:
            to_ms(timeout)  # BadRequest for a senseless one
        self.name = name
        self.parties = parties
        self.ttl = ttl
        self.timeout = timeout
        self.place = key_place(on)
        self.prefix = prefix_of("barrier", name)
        self._inside: dict[asyncio.Task[object] | None, Party] = {}

    def __repr__(self) -> str:
        return f"<Barrier {self.name} parties={self.parties} on {self.place!r}>"

    async def __aenter__(self) -> int:
        party = Party(self)
        number = await party.begin()
        self._inside[asyncio.current_task()] = party
        return number

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        task = asyncio.current_task()
        party = self._inside.pop(task if task in self._inside else next(reversed(self._inside)))
        if error is None:
            await party.end()
        else:
            party.give_up()


class Round:
    """As one revision has it."""

    def __init__(self, barrier: Barrier, found: RangeResult) -> None:
        self.revision = found.revision
        items = {item.key: item for item in found.items}
        count = items.pop(barrier.prefix, None)
        self.id = count.create_revision if count is not None else 0
        self.count = count.version if count is not None else 0
        self.members = {item.key: item.text for item in sorted(items.values(), key=lambda item: item.create_revision)}
        self.is_broken = len(items) != min(self.count, barrier.parties)
        self.is_over = self.is_broken or self.count == 2 * barrier.parties
        """Nobody has to wait for anybody: it can be removed."""


class Party:
    """One task, from its coming to its going."""

    def __init__(self, barrier: Barrier) -> None:
        self._barrier = barrier
        self._place = barrier.place
        self._store = barrier.place.store
        self._key = barrier.prefix + f"{self._store.rng.getrandbits(64):016x}".encode()
        self._session: Session | None = None
        self.round = 0
        self._count = 0
        """As last seen."""
        self._names: dict[bytes, str] = {}
        self._interruption = Interruption()

    async def begin(self) -> int:
        """Its number, once all are there."""
        return await self._in_time(self._join())

    async def end(self) -> None:
        """Once all are done."""
        assert self._session is not None, self
        self._interruption = Interruption()
        is_last = await self._in_time(self._part())
        self._session.dependents.pop(self, None)
        if is_last:
            try:
                await self._store.transaction(*self._removal(self.round))
            except GeneratorExit:
                raise  # as below
            except BaseException as error:
                self.give_up()
                if not isinstance(error, QuorateError):
                    raise

    def give_up(self) -> None:
        """Nobody waits for it any longer, whatever has become of the request that wrote its key."""
        if self._session is not None:
            self._session.dependents.pop(self, None)
            own = commands.delete(self._key)  # first, so that the others see whose it was
            is_there, removal = self._removal(self.round)
            self._session.write_later(is_there, [own, *removal], [own])

    def cut_off(self) -> None:
        self._interruption.interrupt()

    async def _in_time(self, wait: Coroutine[object, object, T]) -> T:
        try:
            async with time_limit(self._store.timing, self._barrier.timeout, self._late):
                result = await wait
        except GeneratorExit:
            raise  # the event loop has gone without ending this task: nothing can be awaited
        except BaseException as error:
            self.give_up()
            if self._interruption.end(error):
                raise self._broken(f"this process was cut off for {self._barrier.ttl:g} s") from None
            raise
        self._interruption.end(None)
        return result

    async def _join(self) -> int:
        barrier = self._barrier
        while True:
            round = Round(barrier, await self._arrive())
            if round.is_over:
                assert self._session is not None, self
                await self._session.write(*self._removal(round.id))
            elif self._key in round.members:
                self.round = round.id
                await self._wait(round, barrier.parties)
                return list(round.members).index(self._key)
            else:  # all parties are in it, and this one is of the next
                await change(self._store, *prefix(barrier.prefix), round.revision, lambda event: event.current is None)

    async def _part(self) -> bool:
        """Whether this is the last one."""
        barrier = self._barrier
        is_in = [version(self._key).equals(1)]  # its key goes with its round
        then = [commands.put(barrier.prefix, b""), commands.put(self._key, this_process(), keep_lease=True)]
        look = commands.range(prefix=barrier.prefix)
        while True:
            try:
                result = await self._store.transaction(is_in, [*then, look], [look])
                break
            except Uncertain:
                continue  # if it was counted, its key has another version now
        round = Round(barrier, found_in(result))
        await self._wait(round, 2 * barrier.parties)
        return round.is_over

    async def _arrive(self) -> RangeResult:
        """Be counted, and see who is there. Once, also if it has to be repeated."""
        barrier = self._barrier
        look = commands.range(prefix=barrier.prefix)
        while True:
            session = await self._place.sessions.get(barrier.ttl)
            if self._session is not None:
                self._session.dependents.pop(self, None)
            self._session = session
            session.dependents[self] = None
            then = [commands.put(barrier.prefix, b""), commands.put(self._key, this_process(), lease=session.lease.id), look]
            try:
                return found_in(
                    await self._store.transaction([version(barrier.prefix).below(barrier.parties), absent(self._key)], then, [look])
                )
            except LeaseNotFound:
                session.dependents.pop(self)
                session.forget()
            except Uncertain:
                continue

    def _removal(self, round: int) -> tuple[list[Comparison], list[Operation]]:
        start = self._barrier.prefix
        return [create_revision(start).equals(round)], [commands.delete_range(prefix=start)]

    async def _wait(self, round: Round, count: int) -> None:
        """Until so many have come and gone."""
        while True:
            if round.id != self.round or round.is_broken:
                raise self._broken("a party has died or given up")
            self._count = round.count
            self._names.update(round.members)
            if round.count >= count or await change(
                self._store, *prefix(self._barrier.prefix), round.revision, lambda event: self._is_reached(event, count)
            ):
                return
            round = Round(self._barrier, await self._store.range(prefix=self._barrier.prefix))

    def _is_reached(self, event: WatchEvent, count: int) -> bool:
        item = event.current
        if item is None or (event.key == self._barrier.prefix and item.create_revision != self.round):
            raise self._broken(f"{self._names.get(event.key, 'a party')} has died or given up")
        if event.key != self._barrier.prefix:
            self._names[event.key] = item.text
            return False
        self._count = item.version
        return item.version >= count

    def _broken(self, why: str) -> BarrierBroken:
        return BarrierBroken(f"barrier {self._barrier.name}: {why}")

    def _late(self) -> Busy:
        parties = self._barrier.parties
        done, doing = (self._count, "come") if self._count < parties else (self._count - parties, "ended")
        return Busy(f"barrier {self._barrier.name}: {done} of {parties} have {doing} after {self._barrier.timeout:g} s")
