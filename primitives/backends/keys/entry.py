"""Writes and deletes the key of one lock contender. The key consists of `_quorate/KIND/NAME`, a NUL byte and a random ID."""

from collections.abc import Awaitable

from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Comparison, Operation
from quorate.cluster.kv_api.results import DeleteResult, RangeResult
from quorate.errors import LeaseNotFound, QuorateError, SessionExpired, Uncertain
from quorate.primitives.backends.interface import LockRequest, prefix_of
from quorate.primitives.backends.keys.sessions import LeaseSession, LeaseSessionPool, WriteBatch
from quorate.primitives.backends.keys.store import KeyStore
from quorate.primitives.backends.keys.wait_queue import sample_query
from quorate.primitives.backends.session_pool import Dependent
from quorate.primitives.backends.waiter import Waiter
from quorate.primitives.errors import LockLost

ID_BYTES = 16
"""The length of the hexadecimal ID that follows the prefix in a contender's key."""


class QueueEntry:
    """The key of one lock contender, together with the session that owns the key's lease."""

    session: LeaseSession
    """The current session. The attribute exists once `has_session` is true."""

    def __init__(self, store: KeyStore, sessions: LeaseSessionPool, wanted: LockRequest) -> None:
        self.store = store
        self.wanted = wanted
        self.prefix = prefix_of(wanted.kind, wanted.name)
        self.key = b""
        self.has_session = False
        self.owner: Dependent | None = None
        """The object to notify if the lease is lost. This is the waiter until the lock is acquired, and the lock handle afterwards."""
        self.writing: WriteBatch | None = None
        """The most recent batch in which this key was written."""
        self.is_repeated = False
        """True if an earlier attempt may have written the key. In that case, the key's queue position can come from that attempt rather
        than from the last write.
        """
        self.timers = sessions.timers
        self._sessions = sessions
        self._deletions: tuple[Operation, ...] = ()
        """The deletions of the keys that earlier attempts wrote on other leases."""

    async def put_on_lease(self, waiter: Waiter) -> RangeResult:
        """Joins the wait queue by writing the key. A retry on the same lease writes the same key.

        Returns the first few keys that were in the queue before the write, together with the revision of the write.
        """
        while True:
            session = await self._sessions.get(self.wanted.ttl)
            if not self.has_session or self.session is not session:
                if self.has_session:
                    self.detach()
                    self.session.turns.forget(self.key)
                    self._deletions += (commands.delete(self.key),)
                # The cluster chooses the lease ID, so the keys of two processes differ even if their random numbers agree.
                self.key = b"%s%016x" % (self.prefix, self.store.rng.getrandbits(64) ^ session.lease.id)
            self.session, self.has_session, self.owner = session, True, waiter
            session.dependents[waiter] = None
            session.turns.expect(self.key)
            sample = sample_query(self.prefix)
            put = commands.put(self.key, waiter.description(), lease=session.lease.id)
            try:
                # The read precedes the write because the queue is nearly always empty at that point, and an empty range is cheapest to
                # read.
                pending, self.writing = session.add_to_batch(self.prefix, (*self._deletions, put), sample)
                found = await pending
            except LeaseNotFound:
                self.detach()
                session.forget()
            except Uncertain, SessionExpired:
                self.is_repeated = True
            else:
                if session.lease._has_reconnected:  # Another copy of this process could revoke that lease.
                    self.is_repeated = True
                    continue
                assert isinstance(found, RangeResult), found
                return found

    def attach(self, owner: Dependent) -> None:
        """Sets the object to notify if the lease is lost. Once the lock is acquired, the lock handle calls this method to take over from
        the waiter.
        """
        self.detach()
        self.owner = owner
        self.session.dependents[owner] = None

    def detach(self) -> None:
        if self.owner is not None:
            del self.session.dependents[self.owner]
            self.owner = None

    def withdraw(self) -> None:
        """Deletes a waiter's key in the background, whether or not the request to write the key succeeded."""
        if self.has_session:
            self.detach()
            self.session.write_later([], [*self._deletions, commands.delete(self.key)], after=self.writing)

    @property
    def removal(self) -> list[Operation]:
        """The operations that release the lock. A holder may add them to its own transaction, and must then call `KeyHandle.end`."""
        return [commands.delete(self.key)]

    @property
    def _removal_conditions(self) -> list[Comparison]:
        return []

    async def delete(self) -> bool:
        """Deletes a holder's key, and retries in the background if the first attempt fails. Returns True if the key was already gone."""
        try:
            deletion = await self._send_removal()
        except GeneratorExit:
            raise  # The event loop was closed without finishing this task, so no background task can be started.
        except BaseException as error:
            self.session.write_later(self._removal_conditions, self.removal)
            if not isinstance(error, QuorateError):
                raise
            return False
        assert isinstance(deletion, DeleteResult), deletion
        return not deletion.deleted

    def _send_removal(self) -> Awaitable[object]:
        """Sends the operations that release the lock, and returns the result of the key's deletion."""
        return self.session.add_to_batch(self.key, (commands.delete(self.key),))[0]

    def removed(self) -> LockLost:
        return LockLost(f"{self.wanted}: this process was removed from the wait queue by another client")
