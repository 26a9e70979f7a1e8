"""The requests that write and delete one contender's key: `_quorate/KIND/NAME`, a NUL, and a random ID."""

from collections.abc import Awaitable

from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.results import DeleteResult, RangeResult, TxnResult
from quorate.errors import LeaseNotFound, QuorateError, Uncertain
from quorate.primitives.backends.interface import LockRequest, prefix_of
from quorate.primitives.backends.keys.sessions import LeaseSession, LeaseSessionPool, WriteBatch
from quorate.primitives.backends.keys.store import KeyStore
from quorate.primitives.backends.keys.wait_queue import sample_query
from quorate.primitives.backends.session_pool import Dependent
from quorate.primitives.backends.waiter import Waiter
from quorate.primitives.errors import LockLost


class QueueEntry:
    """One contender's key, and the session whose lease the key is attached to."""

    session: LeaseSession
    """The current session. The attribute exists once `has_session` is true."""

    def __init__(self, store: KeyStore, sessions: LeaseSessionPool, wanted: LockRequest) -> None:
        self.store = store
        self.wanted = wanted
        self.prefix = prefix_of(wanted.kind, wanted.name)
        self.key = b"%s%016x" % (self.prefix, store.rng.getrandbits(64))
        self.has_session = False
        self.owner: Dependent | None = None
        """The waiter, and later the holder, that is notified if the lease is lost."""
        self.writing: WriteBatch | None = None
        """The latest batch that contains the write of the key."""
        self.is_repeated = False
        """True if an earlier attempt may have written the key, so that the last write does not reveal its position."""
        self._sessions = sessions

    async def put_on_lease(self, waiter: Waiter) -> RangeResult:
        """Joins the queue. Returns a sample of the queue as it was before, with the revision of the write. A retry writes the same key."""
        while True:
            session = await self._sessions.get(self.wanted.ttl)
            if self.has_session and self.session is not session:
                self.detach()
                self.session.turns.forget(self.key)
            self.session, self.has_session, self.owner = session, True, waiter
            session.dependents[waiter] = None
            session.turns.expect(self.key)
            sample = sample_query(self.prefix)
            put = commands.put(self.key, waiter.description(), lease=session.lease.id)
            try:
                # The read comes first because the queue is nearly always empty before the write, which makes it cheapest for each node.
                pending, self.writing = session.add_to_batch(self.prefix, (put,), (sample,))
                result = await pending
            except LeaseNotFound:
                self.detach()
                session.forget()
            except Uncertain:
                self.is_repeated = True
            else:
                found = result.results[0]
                assert isinstance(found, RangeResult), found
                return found

    def attach(self, owner: Dependent) -> None:
        """Replaces the waiter with the holder as the owner."""
        self.detach()
        self.owner = owner
        self.session.dependents[owner] = None

    def detach(self) -> None:
        if self.owner is not None:
            del self.session.dependents[self.owner]
            self.owner = None

    def withdraw(self) -> None:
        """Deletes the key of a waiter in the background, regardless of the outcome of the request that wrote it."""
        if self.has_session:
            self.detach()
            self.session.write_later([], [commands.delete(self.key)], after=self.writing)

    @property
    def removal(self) -> list[Operation]:
        """The operations that release the lock. A holder may add them to its own transaction, and then calls `KeyHandle.end`."""
        return [commands.delete(self.key)]

    async def delete(self) -> bool:
        """Deletes the key of a holder, in the background if the first attempt fails. Returns True if the key was already gone."""
        try:
            deletion = (await self._send_removal()).results[0]
        except GeneratorExit:
            raise  # The event loop was closed without finishing this task, so no background task can be started.
        except BaseException as error:
            self.session.write_later([], self.removal)
            if not isinstance(error, QuorateError):
                raise
            return False
        assert isinstance(deletion, DeleteResult), deletion
        return not deletion.deleted

    def _send_removal(self) -> Awaitable[TxnResult]:
        return self.session.add_to_batch(self.key, (commands.delete(self.key),))[0]

    def removed(self) -> LockLost:
        return LockLost(f"{self.wanted}: this process was removed from the wait queue by another client")
