"""Applies the plan of an import to the target group, in transactions of many keys.

Each write is conditional on its key not having been written since it was planned, so the import never replaces a value that it has not
seen. Keys with leases come last, and each lease is granted just before its first key, so that few leases expire during the import.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress

from quorate.cluster.client import Client
from quorate.cluster.etcd.importing.planning import Change, Fate, Plan, ReportProgress, substitute_id
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.commands import Operation, Relation, Target
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN, LEASE_TTL_MS_MAX, TXN_OPERATIONS_MAX
from quorate.cluster.kv_api.results import LeaseExists
from quorate.errors import BadRequest, Forbidden, LeaseNotFound, Refused

BATCH_KEYS_MAX = TXN_OPERATIONS_MAX // 2
"""The maximum number of keys in one transaction. Each key needs a comparison and a write."""
BATCH_BYTES_MAX = 512 * 1_024
"""The maximum size of a transaction with several keys. It is small enough not to delay the cluster's other clients."""


class TargetChanged(Refused, is_own=True):
    """Another client wrote one of the imported keys during the import."""


class Writer:
    """Applies one plan. If a lease expires in the target before its keys are written, the plan's counts are corrected."""

    def __init__(self, plan: Plan, target: Client, *, timeout_s: float) -> None:
        self._plan = plan
        self._target = target
        self._timeout_s = timeout_s
        self._granted: set[int] = set()
        self._expired: set[int] = set()
        self.written_count = 0

    async def run(self, report_progress: ReportProgress) -> None:
        total, done = self._plan.change_count, 0
        for batch in self._batches():
            await self._write(batch)
            done += len(batch)
            report_progress(done, total)
        # The holders get the whole remaining TTL to move to the cluster, also for the leases of an earlier import.
        leases = [id for id, lease in self._plan.leases.items() if lease.target_id]
        for start in range(0, len(leases), BATCH_KEYS_MAX):
            await _for_each(self._renew, leases[start : start + BATCH_KEYS_MAX])

    def _batches(self) -> Iterator[list[Change]]:
        yield from _batched(self._plan.unleased)
        yield from _batched(self._plan.leased)
        # Contenders with the same create revision would all hold their lock, so each gets a revision of its own, in the original order.
        for _, change in sorted(self._plan.contenders):
            yield [change]

    async def _write(self, batch: list[Change]) -> None:
        leases = {change.lease for change in batch if change.lease}
        await _for_each(self._grant, leases - self._granted)
        while batch := self._without_expired(batch):
            # A key that has been deleted meanwhile, for example with its lease, has mod revision 0 and passes the comparison.
            unwritten = [commands.compare(change.key, Target.MOD_REVISION, Relation.LESS, change.seen_revision + 1) for change in batch]
            try:
                result = await self._target.transaction(unwritten, [self._operation(change) for change in batch])
            except LeaseNotFound:
                expired_count = len(self._expired)
                await _for_each(self._renew, leases - self._expired)
                if len(self._expired) == expired_count:
                    raise
                continue
            if not result.succeeded:
                raise TargetChanged("another client is writing to the imported keys in the cluster")
            self.written_count += len(batch)
            return

    def _without_expired(self, batch: list[Change]) -> list[Change]:
        for change in batch:
            if change.lease in self._expired:
                self._plan.counts[change.fate] -= 1
                self._plan.leave(change.key, Fate.EXPIRED)
        return [change for change in batch if change.lease not in self._expired]

    def _operation(self, change: Change) -> Operation:
        if change.value is None:
            return commands.delete(change.key)
        return commands.put(change.key, change.value, lease=change.lease and self._plan.leases[change.lease].target_id)

    async def _grant(self, id: int) -> None:
        """Makes sure that the target has the counterpart of one of etcd's leases."""
        lease = self._plan.leases[id]
        ttl_ms = min(lease.remaining_s * 1_000, LEASE_TTL_MS_MAX)
        target_id = lease.target_id or (id if id > 0 else substitute_id(id))
        if target_id < CHOSEN_LEASE_ID_MIN:
            try:
                await self._propose_grant(commands.lease_grant_with_id(ttl_ms, target_id, b""))
            except LeaseExists, Forbidden, BadRequest:
                # Only an administrator can choose a small ID, and only after `quorate upgrade finish`. The cluster also assigns small IDs
                # itself, so an existing lease belongs to another client unless it already has imported keys.
                target_id = lease.target_id or substitute_id(id)
        if target_id >= CHOSEN_LEASE_ID_MIN:
            with suppress(LeaseExists):  # Large IDs do not collide by chance, so an earlier import has granted this lease.
                await self._propose_grant(commands.lease_grant(ttl_ms, id=target_id))
        lease.target_id = target_id
        self._granted.add(id)

    async def _propose_grant(self, grant: Operation) -> None:
        decoding.decode_lease_grant(await self._target.propose(commands.encode(grant), timeout=self._timeout_s))

    async def _renew(self, id: int) -> None:
        try:
            await self._target.keep_alive(self._plan.leases[id].target_id)
        except LeaseNotFound:
            self._expired.add(id)


async def _for_each(work: Callable[[int], Awaitable[None]], leases: Iterable[int]) -> None:
    """Runs `work` for some leases concurrently. If any call fails, it raises the error once all calls have ended."""
    for error in await asyncio.gather(*map(work, leases), return_exceptions=True):
        if error is not None:
            raise error


def _batched(changes: Iterable[Change]) -> Iterator[list[Change]]:
    batch: list[Change] = []
    batch_bytes = 0
    for change in changes:
        size = 2 * len(change.key) + len(change.value or b"")
        if batch and (len(batch) == BATCH_KEYS_MAX or batch_bytes + size > BATCH_BYTES_MAX):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(change)
        batch_bytes += size
    if batch:
        yield batch
