"""The processes that share a limit, and the part of it that each may use without asking the others.

Each has a key on its lease, and watches those of the others: so a part grows when a process dies, and shrinks when one comes.
"""

import asyncio

from quorate.cluster.client.scheduling import Timing, sleep
from quorate.cluster.service import commands
from quorate.cluster.wire.errors import Forbidden, QuorateError
from quorate.primitives.limiting.algorithms import Gcra
from quorate.primitives.limiting.limiter import Limiter
from quorate.primitives.limiting.rate import Rate
from quorate.primitives.places.keys import KeyPlace
from quorate.primitives.places.place import prefix_of
from quorate.primitives.waiting import found_in

TTL_S = 10.0
"""After that the part of a dead process goes to the others."""
AGAIN_MS = 500
"""After an error of the cluster."""


class Share(Limiter):
    """One part of `parts` equal ones."""

    parts = 1

    def __init__(self, name: str, rate: Rate, burst: int, clock: Timing) -> None:
        super().__init__(name, rate=rate, burst=burst, clock=clock)
        self._whole_burst = burst

    def divide(self, parts: int) -> None:
        """What was used stays used."""
        before, self.parts = self._algorithm, parts
        self._algorithm = after = Gcra(self.rate.count, self.rate.period_s * self._second * parts, max(1, self._whole_burst // parts))
        self._take = after.take
        if after.count != before.count:  # the unit in which they count
            for states in (self._recent, self._older):
                states.update({key: state * after.count // before.count for key, state in states.items() if isinstance(state, int)})


class Members:
    """Keeps a share in step with how many there are."""

    def __init__(self, place: KeyPlace, name: str, share: Share) -> None:
        self._place = place
        self._share = share
        self._prefix = prefix_of("limit", name) + b"member/"
        self._key = self._prefix + f"{place.store.rng.getrandbits(64):016x}".encode()
        self._following: asyncio.Task[None] | None = None
        self._answered = asyncio.Event()
        self._refusal = ""
        """Why the user may not take part: unlike an outage, that is the caller's error."""

    @property
    def are_known(self) -> bool:
        return self._answered.is_set() and not self._refusal

    async def join(self) -> None:
        """Returns once it is known how many there are."""
        if self._following is None:
            self._following = self._place.store.background.start(self._follow())
        await self._answered.wait()
        if self._refusal:
            raise Forbidden(self._refusal)

    async def _follow(self) -> None:
        store = self._place.store
        start, end = commands.prefix(self._prefix)
        while True:
            try:
                session = await self._place.sessions.get(TTL_S)
                joined = await store.transaction(
                    [],
                    [commands.put(self._key, self._place.id, lease=session.lease.id), commands.range(prefix=self._prefix, keys_only=True)],
                )
                members = {item.key for item in found_in(joined).items}
                async with store.watch(start=start, end=end, from_revision=joined.revision + 1) as changes:
                    self._share.divide(len(members))
                    self._refusal = ""
                    self._answered.set()
                    async for event in changes:
                        members.discard(event.key)
                        if event.current is not None:
                            members.add(event.key)
                        if self._key not in members:
                            break  # it was cut off for longer than its lease lives
                        self._share.divide(len(members))
            except QuorateError as error:
                if isinstance(error, Forbidden):
                    self._refusal = error.message
                    self._answered.set()
                await sleep(store.timing, AGAIN_MS)
