"""Queues for locks in the keys of a key-value service.

Each contender has one key on a lease: `_quorate/KIND/NAME`, a NUL, and an ID. The revision that made it is its place in the queue, and its
token: the oldest key holds the lock, or the oldest `permits` keys. So to release the lock and to let the next one in is one and the same
write; and a dead process loses its locks and its places when its lease ends.

A waiter watches the `permits` keys before its own, and reads the queue again when one of them is deleted. A release therefore wakes one
waiter, or as many as there are permits. Older contenders never return, so a read from the leader without a quorum is enough to acquire.

For a plain lock on a cluster, the leader does that work and notifies the waiter when its key is first (queue_heads.py). A holder that had
to wait announces its release to the leader, and the next waiter acquires without waiting for the commit. This is safe because that waiter's
key is committed and the previous holder never returns. Until the released key is deleted, it can only delay other waiters.

A key with an empty value has left its queue. Clients of older releases release a lock in that way.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import cached_property
from operator import attrgetter

from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import sleep, to_ms
from quorate.cluster.client.transaction import create_revision
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.runtime.clock import unix_ms
from quorate.cluster.service import commands
from quorate.cluster.service.commands import KeyValue, Operation, RangeResult, TxnResult
from quorate.cluster.wire.errors import Compacted, LeaseNotFound, Overloaded, QuorateError, Uncertain
from quorate.primitives.errors import LockLost
from quorate.primitives.places.head_subscription import HeadSubscription
from quorate.primitives.places.place import Contender, Hold, Place, Wanted, prefix_of
from quorate.primitives.places.sessions import Joined, Session, Sessions
from quorate.primitives.places.store import Store
from quorate.primitives.places.waiter import Waiter, contender_of

MARK = b"mark"
"""Instead of an ID: stands while somebody holds a lock with a delay, and is left behind by a dead holder."""
SETTLED_MS = 1_000
"""Whoever holds a lock for so long notes when it got in, and watches whether an operator breaks it. Shorter holds cost nothing more."""
TAKEN_AWAY = "was taken away by an operator"


class Rules:
    """What keeps the promises of place.py. Tests take one out at a time."""

    def waits_for_older(self) -> bool:
        """Nobody goes in past those that came before, also if they seem to be dead."""
        return True

    def leaves(self) -> bool:
        """Who stops waiting takes its key away."""
        return True

    def counts_time(self) -> bool:
        """Who cannot renew its lease is out by its own clock, before the cluster lets the next one in."""
        return True


class KeyPlace(Place):
    """Of one client, or of one Here."""

    rules = Rules()

    def __init__(self, store: Store, *, settled_ms: int = SETTLED_MS) -> None:
        self.store = store
        self.settled_ms = settled_ms
        self.id = f"{store.rng.getrandbits(32):08x}"
        """Distinguishes the tasks of this process from those of others."""
        self.sessions = Sessions(store)
        self.kept: dict[object, object] = {}
        """What others keep for as long as there is this place, each by a key of its own."""

    def __repr__(self) -> str:
        return repr(self.store)

    async def enter(self, wanted: Wanted) -> Hold:
        return await KeyWaiter(self, wanted).enter()

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        return [contender for _, contender in queue_of(await self.store.range(prefix=prefix_of(kind, name)))]

    async def observe(self, kind: str, name: str) -> AsyncIterator[Sequence[Contender]]:
        prefix = prefix_of(kind, name)
        start, end = commands.prefix(prefix)
        while True:
            found = await self.store.range(prefix=prefix)
            yield [contender for _, contender in queue_of(found)]
            items = {item.key: item for item in found.items}
            try:
                async with self.store.watch(start=start, end=end, from_revision=found.revision + 1) as changes:
                    async for event in changes:
                        items.pop(event.key, None)
                        if event.current is not None:
                            items[event.key] = event.current
                        yield [contender for _, contender in queue_of(found._replace(items=tuple(items.values())))]
            except Compacted:
                continue  # it was cut off for long


class KeyWaiter(Waiter):
    """A key in the queue, or on its way there."""

    def __init__(self, place: KeyPlace, wanted: Wanted) -> None:
        super().__init__(wanted, place.store.timing, place.id)
        self.place = place
        self.prefix = prefix_of(wanted.kind, wanted.name)
        self.key = self.prefix + f"{place.store.rng.getrandbits(64):016x}".encode()
        self._session: Session | None = None
        self._writing: Joined | None = None
        """What has its key in it."""
        self._older: list[KeyValue] = []
        """As last seen."""
        self._unseen_count = 0
        """Older ones between the ends of the queue."""
        self._heads: HeadSubscription | None = None
        """The subscription through which the leader reports this waiter's turn, if it uses one."""
        self.has_waited = False

    async def _line_up(self) -> Hold:
        store, wanted = self.place.store, self.wanted
        if wanted.timeout == 0:  # do not write only to find that others are in
            self._older = in_order(await store.range(prefix=self.prefix))
            if self._blocking():
                raise self.why_not()
        try:
            before = await self._write()
            is_free = not before.total and not wanted.delay  # as nearly always
            token = before.revision if is_free else await self._wait_behind(before)
        finally:
            self._forget_heads()
        assert self._session is not None, self
        if self.has_waited:
            self.entered_ms = unix_ms()
        return KeyHold(self, self._session, token)

    async def _wait_behind(self, before: RangeResult) -> int:
        """Wait for this contender's turn and return its token."""
        assert self._session is not None, self
        if self._heads is None or before.more:
            return await self._watch_queue(self._queue_after(before))
        self._older, self._unseen_count = in_order(before), before.total - len(before.items)
        self.has_waited = True
        if not self.place.rules.waits_for_older() or (await self._heads.until_first(self.key) and self._session.lease.left_ms > 0):
            return before.revision
        return await self._watch_queue(await self._queue_since(before.revision))

    async def _watch_queue(self, found: RangeResult) -> int:
        """Wait for the turn with watches instead of the leader's notifications. `found` is the whole queue. Returns the token."""
        wanted = self.wanted
        while True:
            if found.more:
                raise Overloaded(f"{wanted}: {found.total} wait for it already, more than there may be")
            queue = in_order(found)
            place = next((place for place in reversed(range(len(queue))) if queue[place].key == self.key), None)
            if place is None:
                raise self._removed()
            self._older, self._unseen_count = queue[:place], 0
            blocking = self._blocking()
            if not blocking or not self.place.rules.waits_for_older():
                break
            if wanted.timeout == 0:
                raise self.why_not()
            self.has_waited = True
            found = await self._wait_for_one_of(blocking, found.revision)
        token = queue[place].create_revision
        if wanted.delay:
            await self._wait_after_death(found, token)
        return token

    def _removed(self) -> LockLost:
        return LockLost(f"{self.wanted}: somebody has removed this process from the queue")

    def _blocking(self) -> set[bytes]:
        """As `ahead`. Only a reader has to know who the others are, which takes long where many wait."""
        if self.wanted.is_shared:
            return ahead([(item.key, _contender(item)) for item in self._older], self.wanted)
        permits = self.wanted.permits
        return {item.key for item in self._older[-permits:]} if len(self._older) >= permits else set()

    async def _write(self) -> RangeResult:
        """Into the queue; who was in it, with the revision of this write. The same key if it has to be repeated: it is one place."""
        asks_leader = self.is_plain_lock and self.wanted.timeout != 0
        while True:
            session = await self.place.sessions.get(self.wanted.ttl)
            if self._session is not None:
                self._session.dependents.pop(self, None)
            self._session = session
            session.dependents[self] = None
            if asks_leader and session.heads is not None:
                self._heads = session.heads
                self._heads.expect(self.key)
            others = commands.range(prefix=self.prefix) if self._heads is None else commands.queue_ends(self.prefix)
            put = commands.put(self.key, self.description(), lease=session.lease.id)
            try:
                # Others are looked for first: nearly always there are none, and to find that costs each node little.
                answer, self._writing = session.join(self.prefix, (put,), (others,))
                result = await answer
            except LeaseNotFound:
                session.dependents.pop(self)
                session.forget()
            except Uncertain:
                asks_leader = False  # its key may be anywhere in the queue by now, and its token with it
            else:
                found = result.results[0]
                assert isinstance(found, RangeResult), found
                return found
            self._forget_heads()

    def _forget_heads(self) -> None:
        if self._heads is not None:
            self._heads.forget(self.key)
            self._heads = None

    def _queue_after(self, before: RangeResult) -> RangeResult:
        """The queue as it was immediately after `_write`, including this contender."""
        assert self._session is not None and self._writing is not None, self
        if before.more:
            return before
        # A release is joined under the name of its key. These have left in the same entry, after its reads: no watch would tell of it.
        items, revision = [item for item in before.items if item.key not in self._writing.names], before.revision
        if self.key not in map(attrgetter("key"), items):  # else the first try succeeded
            items.append(KeyValue(self.key, self.description().encode(), revision, revision, 1, self._session.lease.id))
        return RangeResult(revision, len(items), False, tuple(items))

    @property
    def is_plain_lock(self) -> bool:
        """True for an exclusive lock without a delay. An election does not qualify, because its observers must see the current leader."""
        return self.wanted.kind == "lock" and not self.wanted.is_shared and not self.wanted.delay

    async def _wait_for_one_of(self, keys: set[bytes], revision: int) -> RangeResult:
        """Wait until one of `keys` leaves the queue after `revision`, and return the queue as it is then."""
        store = self.place.store
        try:
            async with store.watch(start=min(keys), end=max(keys) + b"\0", from_revision=revision + 1, from_leader=True) as changes:
                async for event in changes:
                    if event.key in keys and has_left(event.current):
                        revision = event.revision
                        break
        except Compacted:
            return await store.range(prefix=self.prefix)
        return await self._queue_since(revision)

    async def _queue_since(self, revision: int) -> RangeResult:
        store = self.place.store
        found = await store.range(prefix=self.prefix, consistency=Consistency.LEADER)
        return found if found.revision >= revision else await store.range(prefix=self.prefix)

    async def _wait_after_death(self, found: RangeResult, token: int) -> None:
        mark = self.prefix + MARK
        if any(item.key == mark for item in found.items):
            await sleep(self.place.store.timing, to_ms(self.wanted.delay))
        # If an operator has deleted the key during the delay, the next waiter is about to acquire the lock.
        if not (await self.place.store.transaction([create_revision(self.key).equals(token)], [commands.put(mark, self.key)])).succeeded:
            raise self._removed()

    def _leave(self) -> None:
        """Whatever has become of the request that wrote the key."""
        if self._session is not None:
            self._session.dependents.pop(self, None)
            if self.place.rules.leaves():
                self._session.write_later([], [commands.delete(self.key)], after=self._writing)

    def why_not(self) -> QuorateError:
        self.saw(_contender(self._older[0]) if self._older else None, len(self._older) + self._unseen_count)
        return super().why_not()


class KeyHold(Hold):
    """A key that is among the oldest."""

    def __init__(self, waiter: KeyWaiter, session: Session, token: int) -> None:
        super().__init__(token)
        self._waiter = waiter
        self._place = waiter.place
        self._session = session
        session.dependents.pop(waiter)
        session.dependents[self] = None
        self._is_released = False
        self._is_contended = waiter.has_waited and waiter.is_plain_lock
        self._settling = None if waiter.wanted.is_idle else self._place.store.timing.call_later(self._place.settled_ms, self._settle)
        self._looking: asyncio.Task[None] | None = None

    @cached_property
    def _noting(self) -> asyncio.Lock:
        """A note replaces the one before it: they are written one after the other."""
        return asyncio.Lock()

    @property
    def left_ms(self) -> int:
        """So long it is held for certain, unless it is renewed, or an operator takes it away."""
        return 0 if self.lost.is_set() else self._session.lease.left_ms

    @property
    def is_certain(self) -> bool:
        return self.left_ms > 0 or not self._place.rules.counts_time()

    def cut_off(self) -> None:
        if self._place.rules.counts_time():
            self.lose(f"was not renewed for {self._waiter.wanted.ttl:g} s")

    @property
    def removal(self) -> list[Operation]:
        """Releases it as a part of the holder's own transaction, after which the holder calls `end`."""
        waiter = self._waiter
        keys = [waiter.key, *([waiter.prefix + MARK] if waiter.wanted.delay else [])]
        return [commands.delete(key) for key in keys]

    def end(self) -> None:
        self._is_released = True
        self._session.dependents.pop(self, None)
        if self._settling is not None:
            self._settling.cancel()
        if self._looking is not None:
            self._looking.cancel()

    async def release(self) -> None:
        if self._is_released:
            return
        self.end()
        try:
            if self.lost.is_set():
                return  # its key has gone, or goes with the lease; a cluster that cannot be reached is not waited for
            if self._is_contended and self._session.heads is not None:
                self._session.heads.announce(self._waiter.key)
            if self._waiter.wanted.delay:
                await self._place.store.transaction([], self.removal)
            else:
                answer, _ = self._session.join(self._waiter.key, (commands.delete(self._waiter.key),))
                await answer
        except GeneratorExit:
            raise  # as above
        except BaseException as error:
            self._session.write_later([], self.removal)
            if not isinstance(error, QuorateError):
                raise

    async def proclaim(self, note: str) -> None:
        self._waiter.note = note
        if not (await self._note()).succeeded:
            self.lose(TAKEN_AWAY)

    async def _note(self, *, is_known: bool = False) -> TxnResult:
        """Write what there is to know of the holder, unless that is known, if the key is still there."""
        async with self._noting:
            key = self._waiter.key
            note = [] if is_known else [commands.put(key, self._waiter.description(), keep_lease=True)]
            return await self._place.store.transaction([create_revision(key).equals(self.token)], note)

    def _settle(self) -> None:
        self._looking = self._place.store.background.start(self._look())

    async def _delete_older(self) -> None:
        """Delete keys whose release was announced but never committed. They would be shown as the holder until their leases expire."""
        store = self._place.store
        with suppress(QuorateError):
            for item in in_order(await store.range(prefix=self._waiter.prefix)):
                if item.create_revision < self.token:
                    await store.delete(item.key)

    async def _look(self) -> None:
        """Whether the key is still there. It can only go with the lease, or by an operator's hand."""
        store, key = self._place.store, self._waiter.key
        try:
            result = await self._note(is_known=not self._waiter.entered_ms)
            if result.succeeded:
                if self._is_contended:
                    await self._delete_older()
                async with store.watch(start=key, end=key + b"\0", from_revision=result.revision + 1) as changes:
                    async for event in changes:
                        if event.current is None:
                            break
        except QuorateError:
            return  # the lease tells
        self.lose(TAKEN_AWAY)


def queue_of(found: RangeResult) -> list[tuple[bytes, Contender]]:
    """The oldest first. A mark is no contender: it has no lease."""
    return [(item.key, _contender(item)) for item in in_order(found)]


def in_order(found: RangeResult) -> list[KeyValue]:
    """The keys of contenders that have not left, as they came."""
    return sorted([item for item in found.items if item.lease and item.value], key=attrgetter("create_revision"))


def has_left(item: KeyValue | None) -> bool:
    """Its key is deleted or emptied."""
    return item is None or not item.value


def _contender(item: KeyValue) -> Contender:
    return contender_of(item.value, item.create_revision)


def ahead(older: Sequence[tuple[bytes, Contender]], wanted: Wanted | Contender) -> set[bytes]:
    """Keys of which one has to go before the turn comes, by those that came before; none: it has come."""
    if wanted.is_shared:
        return {key for key, contender in older if not contender.is_shared}
    return {key for key, _ in older[-wanted.permits :]} if len(older) >= wanted.permits else set()


def place_of(on: Client | Place) -> Place:
    """A client's one place: its locks share leases."""
    if isinstance(on, Place):
        return on
    place = on.kept.get(KeyPlace)
    if not isinstance(place, KeyPlace):
        place = on.kept[KeyPlace] = KeyPlace(on)
        on.at_close.append(place.sessions.close)
    return place
