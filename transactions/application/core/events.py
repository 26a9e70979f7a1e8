"""Reports the progress of a transaction's commit protocol to the `on_event` function of `Coordinator.begin`.

Invariant: an exception in that function does not affect the transaction.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal

from quorate.logs import application_logger


@dataclass(frozen=True, slots=True)
class TransactionEvent:
    """A step of the commit protocol that the caller has just completed. The branches of services that joined are not reported."""

    kind: Literal["prepare", "ready", "commit", "rollback"]
    """`"prepare"` is a participant's vote. `"ready"` means that the commit is about to be requested. `"commit"` and `"rollback"` are the
    decision if `branch` is empty, and otherwise the caller's attempt to finish that branch.
    """
    branch: str = ""
    """The id of the branch, as in `BranchStatus`, or an empty string for a step of the whole transaction."""
    error: str = ""
    """Why the branch voted no or has not followed the decision, or an empty string if the step succeeded."""


class Observer:
    """Passes the events of one transaction to the application's function."""

    def __init__(self, on_event: Callable[[TransactionEvent], object]) -> None:
        self._on_event = on_event

    def notify(self, event: TransactionEvent) -> None:
        try:
            self._on_event(event)
        except Exception as error:
            application_logger().error("the on_event function of a transaction failed", exc_info=error)

    async def vote(self, branch: str, preparing: Awaitable[None]) -> None:
        """Waits for a branch to be prepared, and reports its vote."""
        try:
            await preparing
        except Exception as error:
            self.notify(TransactionEvent("prepare", branch, str(error) or type(error).__name__))
            raise
        self.notify(TransactionEvent("prepare", branch))
