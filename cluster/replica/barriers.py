"""Collects the reads of one replica until the protocol core has confirmed their read barrier (Ongaro's thesis, section 6.4).

Invariant: a read's barrier is requested after the read has arrived. All reads of one batch of inputs share a barrier.
"""

import asyncio
from itertools import count
from math import inf
from operator import attrgetter
from typing import Final, Protocol

from quorate.clock import Clock
from quorate.cluster.replica.admission import WAITING_MAX
from quorate.cluster.replica.applying import Applier
from quorate.cluster.replica.driver import Driver
from quorate.cluster.replica.reading import Read
from quorate.cluster.scheduler import Scheduler
from quorate.errors import NotLeader, Overloaded, QuorateError
from quorate.protocols.core import Core, NodeId, Token

IDLE_BARRIER_MS: Final = 100
"""The shortest interval between two read barriers for background renewals. It is small beside any TTL that permits the delay."""

_LEADER_TERM: Final = attrgetter("leader_term")


class ReadingReplica(Protocol):
    """The parts of a replica that its read barriers use."""

    node: NodeId
    core: Core
    applier: Applier
    driver: Driver
    scheduler: Scheduler

    @property
    def serving(self) -> bool: ...

    def not_leader(self) -> NotLeader: ...


class ReadBarriers:
    """The reads that wait for a barrier. Afterwards, they wait in the applier's `ReadQueue`."""

    def __init__(self, replica: ReadingReplica, clock: Clock) -> None:
        self._replica, self._applier, self._clock = replica, replica.applier, clock
        self._tokens = count(1)
        self._reads: list[Read] = []
        self._lease_reads: list[Read] = []
        self._idle_reads: list[Read] = []
        self._idle_barrier_ms = -inf
        self.requested: dict[Token, list[Read]] = {}
        """The reads whose barrier the core has been asked for."""
        self.count = 0

    def add(self, read: Read, uses_lease: bool) -> None:
        if self.count + self._applier.reads.count >= WAITING_MAX:
            raise self._overloaded()
        self.count += 1
        (self._lease_reads if uses_lease else self._reads).append(read)
        self._replica.driver.wake()

    def add_idle(self, read: Read) -> None:
        """Adds a read that no caller waits for. If another has just started a barrier, it waits briefly to share the next one."""
        if self.count + self._applier.reads.count >= WAITING_MAX:
            raise self._overloaded()
        self.count += 1
        self._idle_reads.append(read)
        if len(self._idle_reads) == 1:
            if 0 <= (passed_ms := self._clock.now_ms() - self._idle_barrier_ms) < IDLE_BARRIER_MS:
                asyncio.get_running_loop().call_later((IDLE_BARRIER_MS - passed_ms) / 1000, self._release_idle)
            else:
                self._release_idle()

    def _overloaded(self) -> Overloaded:
        return Overloaded(f"{self._replica.node} is overloaded, with {WAITING_MAX} reads waiting; retry later")

    def _release_idle(self) -> None:
        self._reads += self._idle_reads
        self._idle_reads, self._idle_barrier_ms = [], float(self._clock.now_ms())
        self._replica.driver.wake()

    def request(self) -> None:
        """Asks the core for barriers that cover all reads since the last call."""
        if self._reads:
            self.requested[token := next(self._tokens)], self._reads = self._reads, []
            self._replica.core.read(token)
        if self._lease_reads:
            self.requested[token := next(self._tokens)], self._lease_reads = self._lease_reads, []
            self._replica.core.read(token, lease=True)

    def on_passed(self, token: Token, index: int) -> None:
        reads = self.requested.pop(token)
        self.count -= len(reads)
        if any(map(_LEADER_TERM, reads)):
            self._confirm([read for read in reads if read.leader_term])
            reads = [read for read in reads if not read.leader_term]
        self._applier.reads.add(index, reads)

    def _confirm(self, renewals: list[Read]) -> None:
        """Answers the renewals of this leader's term. A former leader can pass a barrier through its successor, which has not seen them."""
        replica, applier = self._replica, self._applier
        term = applier.term if replica.serving else 0
        replica.scheduler.start(applier.reads.confirm([read for read in renewals if read.leader_term == term]))
        if outdated := [read for read in renewals if read.leader_term != term]:
            applier.fail_each(outdated, replica.not_leader())

    def on_refused(self, token: Token, error: QuorateError) -> None:
        reads = self.requested.pop(token)
        self.count -= len(reads)
        self._applier.fail_each(reads, error)

    def fail_all(self, error: QuorateError) -> None:
        for read in [*self._reads, *self._lease_reads, *self._idle_reads, *(read for batch in self.requested.values() for read in batch)]:
            read.responder.fail(read.request_id, error)
        self._reads, self._lease_reads, self._idle_reads = [], [], []
        self.requested.clear()
