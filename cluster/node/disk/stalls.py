"""Detects a stalled disk, and withdraws the node from the groups that can continue without it. The model is CockroachDB's stall detection.

A withdrawn replica exchanges no messages. To every engine this is a network partition: a leader steps down because it hears from no quorum,
the node wins no election, and it receives no entries that would pile up in memory.

A node withdraws from a group only while a majority of the voters is connected, has much faster disks, and can elect a leader. Disks that
are all slow therefore cause no election. A node with a slow disk reports its delay to its peers, and a peer that reports nothing is assumed
to be fast. Only the peers know the links between them, so each answers a report: it consents if it reaches a fast majority, and objects
otherwise. Consent stands in for the voters that the slow node cannot reach. It does not prove that they reach each other, so it counts only
once the disk hangs.

Time is counted in checks, so a paused process or a clock jump is not mistaken for a stall.
"""

import os
from contextlib import closing, suppress

from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.config.settings import UNSAFE, NodeConfig
from quorate.cluster.housekeeping import next_period
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.storage.background import DiskQueue
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.protocols.core import NodeId

CHECKS_PER_TIMEOUT = 4
"""The number of checks in one election timeout. An idle node also probes its disk once per election timeout."""
CHECK_MS_MIN = 125
"""With a very short election timeout, the ordinary pauses of a healthy disk would otherwise count as stalls."""
REPORTED_CHECKS = 2
"""The delay from which a node reports to its peers. Even an idle node reports before a peer with an equally slow disk withdraws."""
STALLED_CHECKS = 8
"""The delay at which a disk counts as stalled. It is also how long a peer's report is valid."""
HUNG_CHECKS = 20
"""The delay at which a node becomes unready although no group can continue without it. Until then, slow service is better than none."""
FASTER_FACTOR = 5
"""How many times shorter the delay of a peer must be for this node to leave the work to that peer."""
CONSENT_MS, OBJECTION_MS = 0, 2**31
"""The delays that stand for the answers to a report."""


class StallDetector:
    """Measures how long the disk takes to make a write durable, and acts on the result."""

    def __init__(
        self, node: HostingNode, config: NodeConfig, alarms: Alarms, directory: DataDirectory, journal: WriteAheadLog, network: PeerNetwork
    ) -> None:
        self.problem = ""
        """The reason why the node fails its readiness probe, or an empty string."""
        self.has_withdrawn = False
        """True while other nodes continue without this one. Only then can the cluster afford to have this node restarted."""
        self._node = node
        self._alarms = alarms
        self._directory = directory
        self._journal = journal
        self._network = network
        self._has_elections = config.engine not in UNSAFE
        self._with_own_priority = {name for name, own in config.groups.items() if (own.priority, own.target_priority) != (None, None)}
        """The groups in which the peers' priorities are unknown, because a handshake contains only the top-level one."""
        self._check_ms = max(CHECK_MS_MIN, config.timing.election_timeout_ms // CHECKS_PER_TIMEOUT)
        self._now = 0
        """The number of checks so far, which is the unit of the following times."""
        self._log_moved = 0
        self._taken_bytes = 0
        self._probe_began: int | None = None
        self._probe_took = 0
        self._delay = 0
        self._is_stalled = False
        self._reports: dict[NodeId, tuple[int, int]] = {}
        """The last delay that each peer reported in milliseconds, and the time of the report."""
        self._answers: dict[NodeId, tuple[int, int]] = {}
        """The last answer of each peer to this node's reports, and its time."""
        network.on_slow_disk = self._on_report

    def _on_report(self, peer: NodeId, delay_ms: int) -> None:
        if delay_ms in (CONSENT_MS, OBJECTION_MS):
            self._answers[peer] = delay_ms, self._now
            return
        self._reports[peer] = delay_ms, self._now
        voters = self._network.identity.configuration().voters
        if len(voters & {self._node.name, *self._faster_peers(delay_ms)}) <= len(voters) // 2:
            self._network.notify_slow_disk(OBJECTION_MS, only=peer)
        elif self._delay < REPORTED_CHECKS:
            self._network.notify_slow_disk(CONSENT_MS, only=peer)

    async def watch(self) -> None:
        while True:
            await next_period(self._check_ms / 1000)
            self._now += 1
            self._measure()
            if self._delay >= REPORTED_CHECKS:
                self._network.notify_slow_disk(self._delay * self._check_ms)
            if self._is_stalled or self._delay >= STALLED_CHECKS:
                # The lower threshold for recovery keeps a disk that is barely stalled from flapping.
                self._is_stalled = self._delay >= STALLED_CHECKS // 2
                self._act()

    async def keep_probing(self, disk: DiskQueue) -> None:
        """Writes to the disk while the log does not, so that an idle leader notices a stall and a withdrawn node notices its end."""
        while True:
            sync_count = self._journal.counters.sync_count
            await next_period(self._check_ms * (1 if self._delay >= REPORTED_CHECKS else CHECKS_PER_TIMEOUT) / 1000)
            if self._journal.is_stopped:
                self._probe_took = 0
                return
            # A node without peers has no successor, so its disk is allowed to sleep.
            if self._delay >= REPORTED_CHECKS or (self._network.links and sync_count == self._journal.counters.sync_count):
                began = self._probe_began = self._now
                await disk.run(self._probe)
                self._probe_began, self._probe_took = None, self._now - began

    def _probe(self) -> None:
        files, path = self._directory.files, os.path.join(self._directory.path, "probe")
        with suppress(OSError):  # An error is a response. The log fails if the error affects it too.
            if not files.exists(path) and self._journal.check_tail():
                files.create(path).close()
                files.sync_directory(self._directory.path)
            with closing(files.open(path)) as file:
                file.write((b"\n",), 0)
                file.sync()

    def _measure(self) -> None:
        counters = self._journal.counters
        if not counters.queue_bytes or counters.taken_bytes != self._taken_bytes or self._journal.is_stopped:
            self._log_moved, self._taken_bytes = self._now, counters.taken_bytes
        probing = 0 if self._probe_began is None else self._now - self._probe_began
        self._delay = max(self._now - self._log_moved, probing, self._probe_took)

    def _is_recent(self, reported: int) -> bool:
        return self._now - reported <= STALLED_CHECKS

    def _faster_peers(self, than_ms: int) -> set[NodeId]:
        """Returns the peers that have a working link to this node, and a disk with a much shorter delay."""
        slow = {peer for peer, (delay_ms, at) in self._reports.items() if self._is_recent(at) and delay_ms * FASTER_FACTOR > than_ms}
        return {peer for peer, problem in self._network.link_problems().items() if not problem} - slow

    def _answering(self, answer_ms: int) -> set[NodeId]:
        return {peer for peer, (given_ms, at) in self._answers.items() if given_ms == answer_ms and self._is_recent(at)}

    def _act(self) -> None:
        faster = self._faster_peers(self._delay * self._check_ms) if self._is_stalled and self._has_elections else set()
        faster -= self._answering(OBJECTION_MS)
        has_consent = self._delay >= HUNG_CHECKS and bool(faster & self._answering(CONSENT_MS))
        electable = {peer for peer, hello in self._network.hellos().items() if peer in faster and hello.priority != 0}
        has_withdrawn = False
        for replica in self._node.replicas:
            voters = replica.core.configuration.voters
            is_vouched_for = has_consent and voters == self._network.identity.configuration().voters
            has_majority = is_vouched_for or len(voters & faster) > len(voters) // 2
            withdraws = has_majority and (bool(voters & electable) or replica.group in self._with_own_priority)
            replica.driver.withdraw(withdraws)
            has_withdrawn |= withdraws
        self.has_withdrawn = has_withdrawn
        stall = f"disk of {self._directory.path} is stalled: a write takes {self._delay * self._check_ms / 1000:.0f} s or more"
        self.problem = f"the {stall}" if has_withdrawn or self._delay >= HUNG_CHECKS else ""
        if self._is_stalled:
            effect = "The other nodes continue without this one" if has_withdrawn else "No other node can take over, so writes may wait"
            self._alarms.set(AlarmKind.DISK_STALLED, f"The {stall}. {effect} until the disk recovers. Check the volume.")
        else:
            self._alarms.clear(AlarmKind.DISK_STALLED)
