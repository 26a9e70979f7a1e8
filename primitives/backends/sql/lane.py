"""The pending requests of one kind in the SQL backend, and how they are batched.

Invariant: a request stays pending until it has been answered, has failed permanently, or has been withdrawn by its sender.
"""

from collections.abc import Awaitable, Callable
from itertools import islice

from quorate.errors import QuorateError, recreated
from quorate.primitives.backends.sql.database import Database, Failure
from quorate.primitives.backends.sql.link import Failed

BATCH_MAX = 200
"""The number of requests in one batch. The results fit into a socket's buffer, so the server commits even if the client is paused."""
SPLIT_COUNT = 8
"""A batch that meets a locked row is split into this many parts, so that three attempts find the request that is blocked."""
ATTEMPT_S_MIN, ATTEMPT_S_MAX = 2.0, 16.0
"""The limits of the time after which a silent connection is replaced. In between, it is twice the duration of the previous attempt."""


class Lane[T]:
    def __init__(
        self,
        send: Callable[[Database, list[T]], Awaitable[None]],
        give_up: Callable[[T, QuorateError], None] | None = None,
        size_max: int = BATCH_MAX,
    ) -> None:
        self.send = send
        self.pending: dict[T, object] = {}
        """The requests, oldest first. A value changes when its request is made again, so that a batch in flight does not answer it."""
        self.success_count = self.failure_count = 0
        self.limit_s = ATTEMPT_S_MIN
        self._give_up = give_up
        self._size = self._size_max = size_max

    def oldest(self) -> dict[T, object]:
        return dict(islice(self.pending.items(), self._size))

    def on_success(self, batch: dict[T, object]) -> None:
        for request, value in batch.items():
            if self.pending.get(request) is value:
                del self.pending[request]
        self.success_count, self.failure_count = self.success_count + 1, 0
        self._size = min(2 * self._size, self._size_max) if self.pending else self._size_max

    def on_failure(self, failed: Failed) -> None:
        self.failure_count += 1
        batch = self.oldest()
        if failed.is_final and self._give_up is not None:
            for request in batch:
                self._give_up(request, recreated(failed.error))
        elif failed.failure is Failure.CONFLICT:
            self._size = max(1, len(batch) // SPLIT_COUNT)
            for request in batch if len(batch) == 1 else ():
                self.pending[request] = self.pending.pop(request)
