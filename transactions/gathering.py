"""Group commit in the client: the transactions of a busy process go to the coordinator's log together.

A round of replication costs the cluster nearly the same for one command as for twenty. So a registration waits for others, as with
PostgreSQL's `commit_delay` and `commit_siblings`, but for turns of the event loop instead of a time: an idle loop makes them in
microseconds, and a busy one does the work of other transactions meanwhile.

A decision never waits, and takes along what does. If decisions waited too, all transactions would soon wait for the same answer, and the
process would be idle meanwhile.
"""

import asyncio

OPEN_MIN = 5
"""With fewer transactions in this process, hardly another command would come."""
TURNS = 12
"""With 16 transactions in flight more turns save no more rounds."""
WAIT_S_MAX = 0.02
"""No further turn is waited for after so long: rows stay locked meanwhile."""


class Gathering:
    """Of one process."""

    def __init__(self) -> None:
        self.open_count = 0
        """Transactions that have begun here and not ended; kept by them."""
        self._over: asyncio.Event | None = None

    async def wait(self) -> None:
        """All that wait go on in one turn, so that their commands leave in one packet."""
        if self._over is None:
            if self.open_count < OPEN_MIN:
                return
            self._over = asyncio.Event()
            loop = asyncio.get_running_loop()
            loop.call_soon(self._on_turn, self._over, TURNS, loop.time() + WAIT_S_MAX)
        await self._over.wait()

    def end(self) -> None:
        """Those that wait go on now."""
        if self._over is not None:
            self._over.set()
            self._over = None

    def _on_turn(self, over: asyncio.Event, left_count: int, until: float) -> None:
        if over.is_set():
            return
        loop = asyncio.get_running_loop()
        if left_count > 1 and loop.time() < until:
            loop.call_soon(self._on_turn, over, left_count - 1, until)
        else:
            self.end()
