"""The keys of one group as a participant in two-phase or three-phase commit."""

from secrets import randbits

from quorate.cli.transactions.run.participant import Participant
from quorate.cli.transactions.run.plan import Mode
from quorate.cli.transactions.run.timeline import CHECK, WORK
from quorate.cluster.client import Client
from quorate.text import counted, visible
from quorate.transactions import Coordinator, Refused, Transaction


class GroupParticipant(Participant):
    """Reads take no locks and writes are buffered. When the group prepares, it verifies the reads and locks the keys."""

    def declare(self, coordinator: Coordinator, client: Client) -> None:
        self._own = self._plan.keys[self.name]
        self._keys = coordinator.keys(self.name)
        self._timeline.names[self._keys.name] = self.name

    async def check(self) -> None:
        await self._timeline.step(CHECK, self.name, self._can_commit())

    async def work(self, transaction: Transaction) -> None:
        await self._timeline.step(WORK, self.name, self._write())

    async def _can_commit(self) -> str:
        self._refuse_if_asked()
        await self._compare()
        return f"{counted(len(self._own.expected), 'condition')} met" if self._own.expected else "there is no --expect to check"

    async def _compare(self) -> None:
        for key, value in self._own.expected.items():
            item = await self._keys.get(key)
            if item is None or item.value != value:
                found = "does not exist" if item is None else f"has the value {visible(item.value)!r:.80}"
                raise Refused(f"--expect failed, because {visible(key)} {found}")

    async def _write(self) -> str:
        if self._plan.mode is Mode.TWO_PHASE:
            await self._compare()
        for key, value in self._own.writes.items():
            await (self._keys.delete(key) if value is None else self._keys.put(key, value))
        if self._plan.vote_no == self.name:
            await self._keys.put(next(iter(self._own.writes or self._own.expected)), "", lease=1 << 62 | randbits(62))
            return "--vote-no adds a write with an unknown lease, which the group cannot prepare"
        return f"{counted(len(self._own.writes), 'write')} buffered"
