"""Leadership transfer (Ongaro's thesis, section 3.10).

Only one transfer runs at a time, and it is aborted after an election timeout, or later if the leader's disk is slow. Its outcome is
reported once a new leader is known. Each engine defines how the target is brought up to date and which message makes it take
over.
"""

from dataclasses import dataclass

from quorate.protocols.core import Configuration, NodeId, Reason, Token
from quorate.protocols.shared.election_timer import disk_allowance_ticks
from quorate.protocols.shared.leadership import ElectedState, Leadership


@dataclass(slots=True)
class PendingTransfer:
    to: NodeId
    token: Token | None
    """The request that awaits the outcome, or None if the engine started the transfer itself."""
    deadline: int
    """The timer tick at which the transfer is aborted if the disk is fast."""
    notified: int | None = None
    """Records when the target was last told to take over, or None if it has not been told. ZAB stores the number of the connection that
    carried the message, and the other engines store the tick.
    """


class LeadershipTransfer:
    """Tracks at most one leadership transfer. The engine accepts no proposals while a transfer is in progress."""

    def __init__(self, state: ElectedState[Leadership]) -> None:
        self.state = state
        self.running: PendingTransfer | None = None

    def configuration(self) -> Configuration:
        """Returns the configuration whose voters may take over."""
        return self.state.configuration

    def begin(self, to: NodeId, token: Token) -> None:
        state = self.state
        if state.serving is None:
            state.refuse(token, Reason.NOT_LEADER, state.leader)
        elif to not in self.configuration().voters:
            state.refuse(token, Reason.BAD_CHANGE, state.node, f"{to} is not a voter")
        elif self.running is not None:
            state.refuse(token, Reason.TRANSFER_FAILED, state.node, f"a transfer to {self.running.to} is already in progress")
        elif to == state.node:
            state.out.done.append(token)
        else:
            self.running = PendingTransfer(to, token, state.timer + state.options.election_ticks)
            state.note("transfer_started", to=to)

    def tick(self) -> None:
        # The target first syncs the rest of the log, and ZAB's election needs two rounds of syncs.
        if self.running is not None and self.state.timer >= self.running.deadline + 2 * disk_allowance_ticks(self.state):
            self._fail(self.running, f"{self.running.to} did not take over within an election timeout")

    def leader_known(self, leader: NodeId) -> None:
        """Completes or fails the pending transfer, now that the next leader is known."""
        running = self.running
        if running is None:
            return
        if leader == running.to:
            if running.token is not None:
                self.state.out.done.append(running.token)
            self.state.note("transfer_done", to=leader)
            self.running = None
        else:
            self._fail(running, f"{leader} became the leader instead")

    def _fail(self, running: PendingTransfer, detail: str) -> None:
        if running.token is not None:
            self.state.refuse(running.token, Reason.TRANSFER_FAILED, self.state.leader, detail)
        self.state.note("transfer_failed", to=running.to)
        self.running = None
