"""Leadership transfer: one at a time, given up after an election timeout; its outcome is told when somebody leads. Ongaro's thesis 3.10.

How the target is brought up to date, and what it is told then, is each engine's own.
"""

from dataclasses import dataclass

from quorate.protocols.core import Configuration, NodeId, Reason, Token
from quorate.protocols.shared.leadership import ElectedState, Leadership


@dataclass(slots=True)
class Running:
    to: NodeId
    token: Token
    deadline: int
    """Timer tick."""
    told: int | None = None
    """When the target was last told to take over, or on which link, as the engine goes by; None before."""


class LeadershipTransfer:
    """At most one at a time. While it runs, the engine takes in no proposals."""

    def __init__(self, state: ElectedState[Leadership]) -> None:
        self.state = state
        self.running: Running | None = None

    def configuration(self) -> Configuration:
        """Whose voters may take over."""
        return self.state.configuration

    def begin(self, to: NodeId, token: Token) -> None:
        state = self.state
        if state.serving is None:
            state.refuse(token, Reason.NOT_LEADER, state.leader)
        elif to not in self.configuration().voters:
            state.refuse(token, Reason.BAD_CHANGE, state.node, f"{to} is not a voter")
        elif self.running is not None:
            state.refuse(token, Reason.TRANSFER_FAILED, state.node, f"a transfer to {self.running.to} is under way")
        elif to == state.node:
            state.out.done.append(token)
        else:
            self.running = Running(to, token, state.timer + state.options.election_ticks)
            state.note("transfer_started", to=to)

    def tick(self) -> None:
        if self.running is not None and self.state.timer >= self.running.deadline:
            self._fail(self.running, f"{self.running.to} did not take over within an election timeout")

    def leader_known(self, leader: NodeId) -> None:
        """Somebody leads after this node."""
        running = self.running
        if running is None:
            return
        if leader == running.to:
            self.state.out.done.append(running.token)
            self.state.note("transfer_done", to=leader)
            self.running = None
        else:
            self._fail(running, f"{leader} leads instead")

    def _fail(self, running: Running, detail: str) -> None:
        self.state.refuse(running.token, Reason.TRANSFER_FAILED, self.state.leader, detail)
        self.state.note("transfer_failed", to=running.to)
        self.running = None
