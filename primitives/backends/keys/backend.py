"""Queues for locks in the keys of a key-value service.

Each contender has one key on a lease: `_quorate/KIND/NAME`, a NUL, and an ID. The revision that made it is its place in the queue, and its
token: the oldest key holds the lock, or the oldest `permits` keys. So to release the lock and to let the next one in is one and the same
write; and a dead process loses its locks and its places when its lease ends.

The leader follows each queue and notifies a waiter when its turn has come (turns.py), so no waiter reads the queue. A holder of a plain
lock that had to wait announces its release to the leader, and the next waiter acquires without waiting for the commit. This is safe because
that waiter's key is committed and the previous holder never returns. Until the released key is deleted, it can only delay other waiters.

Nodes of older releases send no notifications. There, a waiter watches the `permits` keys before its own, and reads the queue again when one
of them is deleted. Older contenders never return, so a read from the leader without a quorum is enough to acquire.

A key with an empty value has left its queue. Clients of older releases release a lock in that way.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import cached_property
from operator import attrgetter
from secrets import token_hex

from quorate.clock import unix_ms
from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import sleep, to_ms
from quorate.cluster.client.transaction import create_revision
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.results import DeleteResult, KeyValue, RangeResult, TxnResult
from quorate.cluster.replicated_log import Consistency
from quorate.errors import BadRequest, Compacted, LeaseNotFound, QuorateError, Uncertain
from quorate.forks import call_in_forked_child
from quorate.primitives.backends.interface import DELETED, DESCRIBE, Contender, Hold, Place, QueueState, Wanted, prefix_of
from quorate.primitives.backends.keys.handover.leader import state_of
from quorate.primitives.backends.keys.sessions import Joined, Session, Sessions
from quorate.primitives.backends.keys.store import Store
from quorate.primitives.backends.waiter import LONG_WAIT_MS, Waiter, contender_of
from quorate.primitives.errors import LockLost

MARK = b"mark"
"""Instead of an ID: stands while somebody holds a lock with a delay, and is left behind by a dead holder."""
SETTLED_MS = 1_000
"""Whoever holds a lock for so long notes when it got in, and watches whether an operator breaks it. Shorter holds cost nothing more."""
SAMPLE_COUNT = 2
"""The keys that a newcomer reads together with the length of the queue. If there are more, it asks the leader about them."""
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
        call_in_forked_child(self)

    def _on_forked(self) -> None:
        """Forked workers have tasks with equal names, which the search for deadlocks must tell apart."""
        self.id = token_hex(4)

    def __repr__(self) -> str:
        return repr(self.store)

    async def enter(self, wanted: Wanted) -> Hold:
        return await KeyWaiter(self, wanted).enter()

    async def contenders(self, kind: str, name: str) -> Sequence[Contender]:
        return [contender for _, contender in queue_of(await read_queue(self.store, prefix_of(kind, name)))]

    async def observe(self, kind: str, name: str) -> AsyncIterator[Sequence[Contender]]:
        prefix = prefix_of(kind, name)
        start, end = commands.prefix(prefix)
        while True:
            found = await read_queue(self.store, prefix)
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

    async def observe_first(self, kind: str, name: str) -> AsyncIterator[Contender | None]:
        prefix = prefix_of(kind, name)
        while True:
            state = await describe(self.store, prefix)
            yield _first_of(state)
            start, end = commands.single(state.first_key) if state.first_key else commands.prefix(prefix)
            with suppress(Compacted):
                async with self.store.watch(start=start, end=end, from_revision=state.revision + 1) as changes:
                    await anext(changes)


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
        """The older contenders as last seen, if all of them have been read."""
        self._is_write_repeated = False
        """True if an earlier attempt may have written the key, so that the last write does not reveal its position."""
        self.has_waited = False

    async def _line_up(self) -> Hold:
        wanted = self.wanted
        if wanted.timeout == 0:  # do not write only to find that the lock is held
            state = await self._describe()
            if state.exclusive_count if wanted.is_shared else state.contender_count >= wanted.permits:
                raise self.why_not()
        try:
            before = await self._write()
            is_free = before.total < wanted.permits and not self._is_write_repeated  # as nearly always
            token = before.revision if is_free else await self._wait_behind(before)
        finally:
            if self._session is not None:
                self._session.turns.forget(self.key)
        assert self._session is not None, self
        if wanted.delay:
            await self._wait_after_death(token, may_have_mark=not is_free)
        if self.has_waited:
            self.entered_ms = unix_ms()
        return KeyHold(self, self._session, token)

    async def _wait_behind(self, before: RangeResult) -> int:
        """Wait for this contender's turn and return its token. `before` is a sample of the queue just before the key was written."""
        assert self._session is not None, self
        if before.more or self._is_write_repeated:
            self.saw(None, before.total)
        else:
            self._older = in_order(before)
            if not self._blocking():
                return before.revision
        if not self.place.rules.waits_for_older():
            return before.revision
        if self.wanted.timeout == 0:
            if token := (await self._describe()).token:
                return token
            raise self.why_not()
        self.has_waited = True
        answer = await self._notification(before.revision)
        if answer == DELETED:
            raise self._removed()
        if answer is not None and self._session.lease.left_ms > 0:
            return answer
        return await self._watch_queue(await self._queue_since(before.revision))

    async def _notification(self, revision: int) -> int | None:
        """Wait for the leader's notification. Halfway to a timeout, find out who holds the lock, so that the error can name the holder."""
        assert self._session is not None, self
        store = self.place.store

        async def find_holder() -> None:
            with suppress(QuorateError):
                state = await describe(self.place.store, self.prefix)
                self.saw(_first_of(state), min(self._ahead_count, state.contender_count - 1))

        patience_ms = min(LONG_WAIT_MS, to_ms(self.wanted.timeout)) if self.wanted.timeout else LONG_WAIT_MS
        timer = None if self._older else store.timing.call_later(patience_ms // 2, lambda: store.background.start(find_holder()))
        try:
            return await self._session.turns.wait_for_turn(self.key, revision)
        finally:
            if timer is not None:
                timer.cancel()

    async def _describe(self) -> QueueState:
        state = await describe(self.place.store, self.prefix, self.key)
        self.saw(_first_of(state), state.contender_count - (self._writing is not None))
        return state

    async def _watch_queue(self, found: RangeResult) -> int:
        """Wait for the turn with watches instead of the leader's notifications. `found` is the whole queue. Returns the token."""
        while True:
            queue = in_order(found)
            position = next((position for position in reversed(range(len(queue))) if queue[position].key == self.key), None)
            if position is None:
                raise self._removed()
            self._older = queue[:position]
            if not (blocking := self._blocking()):
                return queue[position].create_revision
            found = await self._wait_for_one_of(blocking, found.revision)

    def _removed(self) -> LockLost:
        return LockLost(f"{self.wanted}: somebody has removed this process from the queue")

    def _blocking(self) -> set[bytes]:
        """As `ahead`. Only a reader has to know who the others are, which takes long where many wait."""
        if self.wanted.is_shared:
            return ahead([(item.key, _contender(item)) for item in self._older], self.wanted)
        permits = self.wanted.permits
        return {item.key for item in self._older[-permits:]} if len(self._older) >= permits else set()

    async def _write(self) -> RangeResult:
        """Join the queue. Returns a sample of the queue as it was before, with the revision of the write. A retry writes the same key."""
        while True:
            session = await self.place.sessions.get(self.wanted.ttl)
            if self._session is not None and self._session is not session:
                self._session.dependents.pop(self, None)
                self._session.turns.forget(self.key)
            self._session = session
            session.dependents[self] = None
            session.turns.expect(self.key)
            sample = commands.range(prefix=self.prefix, limit=SAMPLE_COUNT)
            put = commands.put(self.key, self.description(), lease=session.lease.id)
            try:
                # The read comes first because the queue is nearly always empty then, which costs each node the least.
                answer, self._writing = session.join(self.prefix, (put,), (sample,))
                result = await answer
            except LeaseNotFound:
                session.dependents.pop(self)
                session.forget()
            except Uncertain:
                self._is_write_repeated = True
            else:
                found = result.results[0]
                assert isinstance(found, RangeResult), found
                return found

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
            return await read_queue(self.place.store, self.prefix)
        return await self._queue_since(revision)

    async def _queue_since(self, revision: int) -> RangeResult:
        found = await read_queue(self.place.store, self.prefix, Consistency.LEADER)
        return found if found.revision >= revision else await read_queue(self.place.store, self.prefix)

    async def _wait_after_death(self, token: int, *, may_have_mark: bool) -> None:
        mark = self.prefix + MARK
        if may_have_mark and (await self.place.store.range(*commands.single(mark))).items:
            await sleep(self.place.store.timing, to_ms(self.wanted.delay))
        # The mark has no lease to keep. The flag makes this a coordination command, which is accepted above the storage quota.
        marking = commands.put(mark, self.key, keep_lease=True)
        # If an operator has deleted the key during the delay, the next waiter is about to acquire the lock.
        if not (await self.place.store.transaction([create_revision(self.key).equals(token)], [marking])).succeeded:
            raise self._removed()

    def _leave(self) -> None:
        """Whatever has become of the request that wrote the key."""
        if self._session is not None:
            self._session.dependents.pop(self, None)
            if self.place.rules.leaves():
                self._session.write_later([], [commands.delete(self.key)], after=self._writing)

    def why_not(self) -> QuorateError:
        if self._older:
            self.saw(_contender(self._older[0]), len(self._older))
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
            await self._delete()
        except GeneratorExit:
            raise  # as above
        except BaseException as error:
            self._session.write_later([], self.removal)
            if not isinstance(error, QuorateError):
                raise

    async def _delete(self) -> None:
        """Delete the key, and report the lock as lost if somebody else had deleted it."""
        store, key = self._place.store, self._waiter.key
        began_ms = store.timing.now_ms()
        if self._is_contended:
            self._session.turns.announce(key)
        if self._waiter.wanted.delay:
            result = await store.transaction([], self.removal)
        else:
            result = await self._session.join(key, (commands.delete(key),))[0]
        deletion = result.results[0]
        assert isinstance(deletion, DeleteResult), deletion
        # During a slow release the key can also go with its lease, or be deleted by the next holder: see _delete_older.
        if not deletion.deleted and self.left_ms and store.timing.now_ms() - began_ms < SETTLED_MS:
            self.lose(TAKEN_AWAY)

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
        with suppress(QuorateError):
            while 0 < (state := await describe(self._place.store, self._waiter.prefix)).first_token < self.token:
                await self._place.store.delete(state.first_key)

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


async def describe(store: Store, prefix: bytes, key: bytes = b"") -> QueueState:
    """Return the current state of a queue, as the contender with this key sees it."""
    found = await store.range(prefix=prefix, limit=SAMPLE_COUNT)
    if found.more:
        with suppress(BadRequest):  # a node of an older release
            reply = await store.call(DESCRIBE, store.group_name, prefix, key, repeatable=True)
            assert isinstance(reply, list | tuple), reply
            if (state := QueueState(*reply)).revision >= found.revision:
                return state
        found = await read_queue(store, prefix)
    return state_of(in_order(found), found.revision, key)


async def read_queue(store: Store, prefix: bytes, consistency: Consistency = Consistency.LINEARIZABLE) -> RangeResult:
    """Read all keys of a queue. The result has the revision of the first page; later pages may reflect later changes."""
    start, end = commands.prefix(prefix)
    found = page = await store.range(start, end, consistency=consistency)
    while page.more:
        page = await store.range(page.items[-1].key + b"\0", end)
        found = found._replace(items=found.items + page.items, more=False)
    return found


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


def _first_of(state: QueueState) -> Contender | None:
    return contender_of(state.first_description, state.first_token) if state.first_key else None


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
