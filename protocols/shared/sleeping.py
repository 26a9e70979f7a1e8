"""Lets idle groups sleep, with any engine that elects a leader. CockroachDB calls this quiescence, and TiKV hibernation.

A sleeping replica's timers are paused, exactly as during a pause of its process. Its leases and promises keep expiring, and it handles
every message and read, so sleep has no effect on safety. What it lacks is heartbeats. One `SleepReport` between each pair of nodes replaces
those of all groups:

- A leader lists its position once its group has been idle for an election timeout.
- A follower sleeps, and lists the position too, for as long as its leader lists the follower's own position.
- A leader sleeps for as long as a majority lists its position, and every other member is down.

Reports are repeated and complete, so the next one corrects whatever was lost, reordered or forgotten in a restart. A replica that wakes
because reports have stopped counts the silence towards its election timeout, so failover takes no longer than with heartbeats.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from hashlib import blake2b
from typing import Any, Protocol

from quorate.protocols.core import Effects, Idling, Message, NodeId, Status, UrgentMessage, message
from quorate.protocols.shared.leader_based import LeaderBasedCore
from quorate.protocols.shared.leadership import ElectedState, Leadership

REPORTS_PER_TIMEOUT = 4
"""The number of reports in an election timeout."""
SILENT_INTERVALS = 2.5
"""The age at which a report expires. One lost report wakes nobody, and the next check still precedes the election timeout."""


@message(15)
class SleepReport(UrgentMessage):
    """Lists the positions of a node's idle replicas, one per line.

    `digest` identifies the list, and `known` is the digest of the receiver's list as the sender has it. `positions` is left empty once the
    receiver knows the list. Nodes with different values of `interval_ticks` ignore each other's lists.
    """

    interval_ticks: int
    digest: bytes
    known: bytes
    positions: bytes


class SleepState(Enum):
    """A follower moves between AWAKE and ASLEEP. A leader passes through DROWSY, and any activity returns it to AWAKE."""

    AWAKE = auto()
    DROWSY = auto()
    """The leader lists its position, but sends heartbeats until its followers list it too."""
    ASLEEP = auto()


class SleeperHost(Protocol):
    """The driver of a core that can sleep."""

    def may_sleep(self) -> bool:
        """Returns True if the replica is in service, has applied its log and has no pending requests other than reads."""

    def set_asleep(self, is_asleep: bool) -> None:
        """Delivers the elapsed ticks and schedules a turn. While the core is asleep, its ticks go to `Sleeper.tick`."""


@dataclass(slots=True)
class _Heard:
    """A peer's latest report."""

    at: int
    known: bytes
    digest: bytes = b""
    positions: frozenset[bytes] = frozenset()


class SleepReports:
    """Exchanges the reports of one node. `now` returns a number of ticks that omits pauses of the process."""

    def __init__(self, election_ticks: int, now: Callable[[], int], send: Callable[[NodeId, Message], None]) -> None:
        self.interval_ticks = max(1, election_ticks // REPORTS_PER_TIMEOUT)
        self.now = now
        self.sleepers: dict[bytes, Sleeper] = {}
        self.unexamined: dict[Sleeper, None] = {}
        """The replicas that are not asleep, or have had a turn since the last report. The others cost nothing."""
        self.has_changed = True
        self._send = send
        self._heard: dict[NodeId, _Heard] = {}
        self._silent_since: dict[NodeId, int] = {}
        self._positions = self._digest = b""

    def examine(self) -> None:
        """Lets replicas fall asleep or wake. The host calls this before each report, if it allows sleep."""
        for peer in [peer for peer in self._heard if self.silent_ticks(peer) > SILENT_INTERVALS * self.interval_ticks]:
            self.forget(peer)
        for sleeper in list(self.unexamined):
            sleeper.examine()

    def report(self, peers: Iterable[NodeId]) -> None:
        """Sends the reports. The host calls this every `interval_ticks`."""
        if self.has_changed:
            self.has_changed = False
            self._positions = b"\n".join([sleeper.position for sleeper in self.sleepers.values() if sleeper.position])
            self._digest = _digest_of(self._positions)
        for peer in peers:
            heard = self._heard.get(peer) or _Heard(0, b"")
            positions = b"" if heard.known == self._digest else self._positions
            self._send(peer, SleepReport(self.interval_ticks, self._digest, heard.digest, positions))

    def receive(self, sender: NodeId, report: SleepReport) -> None:
        now, before = self.now(), self._heard.get(sender)
        if before is not None and before.digest == report.digest:
            before.at, before.known = now, report.known
            return
        # A replica that this report wakes counts the time since the previous one, which was the last to list it.
        heard = self._heard[sender] = _Heard(before.at if before else now, report.known)
        if report.interval_ticks == self.interval_ticks and report.digest == _digest_of(report.positions):
            heard.digest, heard.positions = report.digest, frozenset(report.positions.splitlines())
        changed = sorted({line.partition(b" ")[0] for line in before.positions - heard.positions}) if before else list(self.sleepers)
        for group in changed:
            if sleeper := self.sleepers.get(group):
                sleeper.check_reports()
        heard.at = now

    def forget(self, peer: NodeId) -> None:
        """Discards a peer's report, because it has expired or the connection was lost."""
        if heard := self._heard.pop(peer, None):
            self._silent_since[peer] = heard.at
            for sleeper in list(self.sleepers.values()):
                sleeper.check_reports()

    def is_heard(self, peer: NodeId) -> bool:
        return peer in self._heard

    def lists(self, peer: NodeId, position: bytes) -> bool:
        return peer in self._heard and position in self._heard[peer].positions

    def silent_ticks(self, peer: NodeId) -> int:
        return self.now() - (self._heard[peer].at if peer in self._heard else self._silent_since.get(peer, 0))


def _digest_of(positions: bytes) -> bytes:
    return blake2b(positions, digest_size=12).digest()


def able_to_sleep(core: object) -> LeaderBasedCore[Any] | None:
    """Returns the core if it elects its leader, and can pass time without running its timers."""
    return core if isinstance(core, LeaderBasedCore) and isinstance(core, Idling) else None


class Sleeper:
    """Decides when one replica sleeps."""

    def __init__(self, group: str, core: LeaderBasedCore[Any], host: SleeperHost, reports: SleepReports) -> None:
        assert isinstance(core, Idling), core
        self.phase = SleepState.AWAKE
        self.position = b""
        """The line of this replica in the node's report, which is empty while it is awake."""
        self._group = group.encode()
        self._core = core
        self._state: ElectedState[Leadership] = core.reads.state
        self._host = host
        self._reports = reports
        self._idle_since = (-1, 0)
        """The leader's commit index, and the timer tick since which nothing has happened."""
        self._reading_since: int | None = None
        self._needed: tuple[int, list[NodeId]] = (0, [])
        """How many of which peers keep this replica's election timer from running."""
        reports.sleepers[self._group] = self
        reports.unexamined[self] = None

    def close(self) -> None:
        """Withdraws a stopped replica from the reports, which wakes its peers."""
        self._reports.sleepers.pop(self._group, None)
        self._reports.unexamined.pop(self, None)
        self._reports.has_changed = True
        self.phase, self.position = SleepState.AWAKE, b""

    # Events

    def tick(self, elapsed: int) -> None:
        """Passes time to a sleeping core. The host has just read its clock, so a new lease promise starts even if `elapsed` is 0."""
        if (me := self._state.serving) is not None:
            me.heartbeat_at += elapsed
        if elapsed or me is None:
            self._core.tick(elapsed, 0)

    def on_turn(self, effects: Effects | None) -> None:
        """Wakes a replica that has a position, unless its turn has only exchanged messages and confirmed reads."""
        me = self._state.serving
        self._reports.unexamined[self] = None
        if not self._core.reads.waiting_count:
            self._reading_since = None
        elif self._reading_since is None:
            self._reading_since = self._reports.now()
        has_acted = effects is not None and (effects.writes or effects.committed or effects.notes or effects.transfers)
        if has_acted or (me is not None and me.needs_lease(self._state)):
            self.wake()

    def wake(self) -> None:
        """Ends the sleep because of local activity."""
        if self.position:
            self._become(SleepState.AWAKE, b"", self._reports.interval_ticks)

    def check_reports(self) -> None:
        if self.phase is SleepState.ASLEEP:
            self.examine()

    def examine(self) -> None:
        state, reports = self._state, self._reports
        leader, me = state.leader, state.serving
        if leader is None or (me is not None and not self._has_been_idle(me)) or not self._is_settled():
            self._become(SleepState.AWAKE, b"")
            return
        status = self._core.status
        position = b"%b %d %d %b" % (self._group, status.term, status.commit, leader.encode())
        if status.last != status.commit or (me is None and not reports.lists(leader, position)):
            self._become(SleepState.AWAKE, b"")
        elif me is not None and not self._are_followers_asleep(status, position):
            self._become(SleepState.DROWSY, position)
        else:
            voters = status.configuration.voters
            self._needed = (1, [leader]) if me is None else (len(voters) // 2, list(voters - {state.node}))
            self._become(SleepState.ASLEEP, position)
            if self._reading_since is None:
                reports.unexamined.pop(self, None)

    # Conditions

    def _has_been_idle(self, me: Leadership) -> bool:
        state, election_ticks = self._state, self._state.options.election_ticks
        # Behind slow links, a leader that wakes would step down before the first response to its heartbeats arrived.
        is_slow = bool(me.rounds_sent) and state.now - me.rounds_sent[0][1] > election_ticks // 2
        if state.commit != self._idle_since[0] or is_slow:
            self._idle_since = state.commit, state.timer
        return state.timer - self._idle_since[1] >= election_ticks and not me.needs_lease(state)

    def _is_settled(self) -> bool:
        """Returns False if the core has work that needs its timers, such as a read whose messages may have been lost."""
        state = self._state
        if self._reading_since is not None and self._reports.now() - self._reading_since >= state.options.heartbeat_ticks:
            return False
        if self.phase is SleepState.AWAKE and self._core.reads.waiting_count:
            return False
        is_busy = state.timed_serial or state.log.is_freeing or len(state.configurations) > 1 or self._core.handover.running is not None
        return not is_busy and self._host.may_sleep()

    def _are_followers_asleep(self, status: Status, position: bytes) -> bool:
        asleep, reports = {self._state.node}, self._reports
        for name, peer in status.progress.items():
            if reports.lists(name, position) and peer.match == status.commit and peer.recently_active:
                asleep.add(name)
            elif reports.is_heard(name) or peer.recently_active:
                return False
        return 2 * len(asleep & status.configuration.voters) > len(status.configuration.voters)

    # Transitions

    def _become(self, phase: SleepState, position: bytes, excused_ticks: int = 0) -> None:
        """Changes the state. If that ends the sleep, the peers' silence beyond `excused_ticks` is added to the core's timers."""
        state, reports, was_asleep = self._state, self._reports, self.phase is SleepState.ASLEEP
        if position != self.position:
            reports.has_changed = True
            if not position:
                self._idle_since, self._reading_since = (-1, 0), None
        self.phase, self.position = phase, position
        if was_asleep == (phase is SleepState.ASLEEP):
            return
        self._host.set_asleep(not was_asleep)
        if was_asleep:
            reports.unexamined[self] = None
            state.timer += max(0, self._silent_ticks() - excused_ticks)
        if (me := state.serving) is not None:
            me.heartbeat_at = state.now
        elif not was_asleep and state.leader is not None:
            self._core.elections.leader_heard()

    def _silent_ticks(self) -> int:
        count, peers = self._needed
        return sorted(map(self._reports.silent_ticks, peers))[count - 1] if count else 0
