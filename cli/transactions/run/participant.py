"""The interface between a run and its participants."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable

from quorate.cli.transactions.run.plan import Plan
from quorate.cli.transactions.run.timeline import Timeline
from quorate.cluster.client import Client
from quorate.transactions import Coordinator, Refused, Transaction

Handler = Callable[[str], Awaitable[str]]
"""A phase of a step. It receives the transaction's id, because it may also finish an earlier run, and describes what it did."""


class Participant(ABC):
    """One participant of the transaction."""

    def __init__(self, name: str, plan: Plan, timeline: Timeline) -> None:
        self.name = name
        self._plan = plan
        self._timeline = timeline

    @abstractmethod
    def declare(self, coordinator: Coordinator, client: Client) -> None:
        """Declares what is needed to run the participant's branch, and to finish it after a crash."""

    async def check(self) -> None:
        """Runs the first phase of three-phase commit, unless the participant has declared a check handler."""
        return

    @abstractmethod
    async def work(self, transaction: Transaction) -> None:
        """Does the participant's work inside the transaction's block."""

    def _refuse_if_asked(self) -> None:
        if self._plan.vote_no == self.name:
            raise Refused(f"{self.name} refuses because of --vote-no")

    def _declare_step(
        self, coordinator: Coordinator, do: Handler, *, confirm: Handler | None, cancel: Handler
    ) -> Callable[[str], Awaitable[None]]:
        """Declares a TCC action or saga step outside any database, and returns the function that calls it."""

        async def attempt(gid: str) -> str:
            self._refuse_if_asked()
            return await do(gid)

        attempt.__name__ = self.name  # An action takes the name of its function.
        step = coordinator.action(attempt)
        step.cancel(cancel)
        if confirm is not None:
            step.confirm(confirm)
        self._timeline.names[f"{self.name}.1"] = self.name
        return lambda gid: self._timeline.vote(self.name, step(gid))

    def _count_vote(self, transaction: Transaction, header: str | None) -> None:
        """Records the vote of a service that has joined the transaction. Raises an error unless the vote is yes."""
        branches = transaction.record_vote(header, service=self.name)
        self._timeline.pending += branches
        self._timeline.names |= dict.fromkeys(branches, self.name)
