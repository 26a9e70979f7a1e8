"""Detects two services that use the same name for something that only one of them may have, such as an outbox or a consumer group.

Invariant: a process that is refused has not been recorded, so it cannot cause the refusal of the process that was there first. The leader
keeps the claims in memory, and every process repeats its claims when it subscribes to a new leader.
"""

from collections.abc import Mapping

from msgpack import unpackb

from quorate.errors import BadRequest
from quorate.transactions.model.encoding import MALFORMED
from quorate.transactions.model.owners import Claims, is_collision
from quorate.transactions.node.coordinator.driver import HEARTBEAT_TIMEOUT_MS, ConnectedWorker

CLAIMS_BYTES_MAX = 262_144
"""The maximum size of one process's encoded claims. It allows for a few thousand actions."""


class ClaimTable:
    """The claims of the connected processes. `workers` is the driver's table, which shows which processes are alive."""

    def __init__(self, workers: Mapping[str, ConnectedWorker]) -> None:
        self._workers = workers
        self._claims: dict[str, tuple[bytes, int]] = {}
        """The encoded claims of each process, and the time at which it sent them."""

    def claim(self, worker_id: str, packed: bytes, now_ms: int, *, checks: bool) -> Claims:
        """Replaces the claims of a process. With `checks`, colliding claims of other processes are returned, and nothing is recorded."""
        ours = _unpacked(packed)
        if checks:
            self._claims = {id: claim for id, claim in self._claims.items() if self._is_alive(id, claim[1], now_ms)}
            # The processes of one release send the same bytes, so the cost depends on the number of releases.
            for theirs in map(unpackb, {other for id, (other, _) in self._claims.items() if id != worker_id}):
                if collisions := {each: theirs[each] for each in ours if is_collision(ours[each], theirs.get(each, {}))}:
                    return collisions
        self._claims[worker_id] = packed, now_ms
        return {}

    def _is_alive(self, worker_id: str, claimed_ms: int, now_ms: int) -> bool:
        if (worker := self._workers.get(worker_id)) is None:  # A process makes its claims before it subscribes.
            return now_ms - claimed_ms < HEARTBEAT_TIMEOUT_MS
        return worker.lost_ms is None and not worker.is_gone(now_ms)


def _unpacked(packed: bytes) -> Claims:
    if len(packed) > CLAIMS_BYTES_MAX:
        raise BadRequest(f"the claims of a process must be at most {CLAIMS_BYTES_MAX} bytes, got {len(packed)}")
    try:
        return {str(subject): {key: str(value) for key, value in description.items()} for subject, description in unpackb(packed).items()}
    except (*MALFORMED, AttributeError):
        raise BadRequest(f"claims must be a map of maps, got {packed!r:.80}") from None
