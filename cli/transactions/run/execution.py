"""Runs or recovers the transaction of a plan, and follows it in the coordinator's log until it has ended.

Invariant: the exit code is 0 or 1 only if the log shows that every branch has followed the decision. If one is unfinished, the last line
names the command that continues from there.
"""

import asyncio
from contextlib import suppress

from quorate.cli import output
from quorate.cli.exits import Exit, UsageError
from quorate.cli.transactions.run.demo import Demo
from quorate.cli.transactions.run.keys import GroupParticipant
from quorate.cli.transactions.run.participant import Participant
from quorate.cli.transactions.run.plan import DEMO_TRANSFER, Mode, Plan
from quorate.cli.transactions.run.timeline import Report, Timeline, reason_of
from quorate.cluster.client import Client
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import QuorateError, Refused
from quorate.transactions import Coordinator, NotJoined, Outcome, TransactionStatus
lazy from quorate.cli.transactions.run.services import ServiceParticipant
lazy from quorate.cli.transactions.run.sql import DatabaseParticipant

POLL_INTERVAL_S = 0.05
"""The interval between reads of the transaction's record. It is half the time for which a process collects its reports."""
EXITS = {Outcome.COMMITTED: Exit.OK, Outcome.ROLLED_BACK: Exit.NO}


class Execution:
    """One run of the command. The constructor raises UsageError if a participant needs a package or a file that is missing."""

    def __init__(self, plan: Plan, report: Report, command: str) -> None:
        self._plan = plan
        self._timeline = Timeline(plan, report, command)
        self._participants: list[Participant] = [GroupParticipant(group, plan, self._timeline) for group in plan.keys]
        self._participants += [_server_class(each.is_database)(name, plan, self._timeline) for name, each in plan.servers.items()]
        self._demo: Demo | None = None
        self._outcome = Outcome.UNKNOWN
        self._reason = ""
        self._has_outside_work = False
        """True if a service accepted its request without joining. The log knows nothing of that work, so the rollback has missed it."""
        self._obstacle = "the coordinator did not respond"
        """Why the transaction is not known to have ended."""

    async def run(self, client: Client) -> Exit:
        plan, timeline = self._plan, self._timeline
        await _check_groups(client, plan)
        coordinator = Coordinator(client, service=plan.service_name)
        if plan.is_demo:
            self._demo = Demo(plan, timeline, coordinator, client)
            self._participants += self._demo.participants
        for each in self._participants:
            each.declare(coordinator, client)
        if plan.recover:
            async with Coordinator(client, service=plan.service_name) as observer:  # Without declarations, it recovers nothing.
                await self._show_remains(observer)
        async with coordinator:
            try:
                if not plan.recover:
                    await self._transact(coordinator)
                has_ended = await self._follow(coordinator)
            except asyncio.CancelledError:
                timeline.line("interrupt", "", "stopped", "the transaction may be unfinished", next=timeline.recovery_command)
                raise
        if plan.crash_at:
            output.error_line(f"warning: the transaction did not reach --crash-at {plan.crash_at}")
        if self._has_outside_work:
            self._outcome = Outcome.MIXED
        if has_ended:
            timeline.line("outcome", "", self._outcome.value, self._reason, finished=True, next=None)
            return EXITS.get(self._outcome, Exit.UNCERTAIN)
        timeline.line("outcome", "", self._outcome.value, f"unfinished; {self._obstacle}", finished=False, next=timeline.recovery_command)
        return Exit.UNCERTAIN

    async def _transact(self, coordinator: Coordinator) -> None:
        plan, timeline = self._plan, self._timeline
        has_checks = plan.mode is Mode.THREE_PHASE
        transaction = coordinator.begin(
            timeout=plan.deadline_s, phases=3 if has_checks else 2, label=plan.service_name, on_event=timeline.on_event
        )
        has_begun = False
        try:
            async with transaction:
                timeline.gid = transaction.gid
                await transaction.invite()  # Otherwise, an early crash or rollback would leave no record to follow.
                has_begun = True
                timeline.line("begin", "", plan.mode.value, f"transaction {transaction.gid}")
                if self._demo is not None:
                    await self._demo.create()
                    await self._demo.show("before")
                for each in self._participants if has_checks else ():
                    await each.check()
                for each in self._participants:
                    await each.work(transaction)
        except Exception as error:  # A driver can raise any error, and the outcome must be reported all the same.
            if not has_begun:
                raise
            self._has_outside_work = isinstance(error, NotJoined)
            if transaction.outcome is not Outcome.UNDECIDED:
                self._reason = reason_of(error).removeprefix(f"transaction {transaction.gid} was rolled back: ")
        self._outcome = transaction.outcome

    async def _show_remains(self, coordinator: Coordinator) -> None:
        """Prints the state in which an earlier run has left its transaction."""
        gid = self._timeline.gid
        if (status := await coordinator.status(gid)) is None:
            raise Refused(f"the coordinator has no record of transaction {gid}; `quorate transactions` lists the unfinished ones")
        if status.label not in (None, self._plan.service_name):
            raise UsageError(
                f"transaction {gid} has another mode or other participants; add --recover to the command that began it. If a statement of "
                f"that command can never succeed, finish its work by hand, find the branch with `quorate transactions show {gid}`, and "
                "record the result with `quorate transactions resolve`"
            )
        if status.is_finished:
            self._timeline.line("recover", "", "finished", "the nodes or another process have already finished every branch")
            return
        self._learn_branches(status)
        if status.decision is Outcome.UNDECIDED:
            self._timeline.line("recover", "", "undecided", "the coordinator rolls back once it notices that the caller is gone")
        else:
            names = dict.fromkeys(self._timeline.names[each.id] for each in status.branches if each.state == "open")
            self._timeline.line("recover", "", "decided", f"waiting for {', '.join(names) or 'an operator'}")
        if self._demo is not None:
            await self._demo.show("found")

    def _learn_branches(self, status: TransactionStatus) -> None:
        timeline = self._timeline
        if self._plan.is_demo:  # The ids of joined branches are random, but the accounts register in order.
            timeline.names |= {branch.id: name for branch, name in zip(status.branches, DEMO_TRANSFER)}
        for branch in status.branches:
            timeline.names.setdefault(branch.id, branch.participant)
        timeline.pending = [branch.id for branch in status.branches if branch.state != "refused"]

    async def _follow(self, coordinator: Coordinator) -> bool:
        """Reports what the log records until the transaction has ended. Returns False after the deadline, or if an operator is needed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._plan.deadline_s):
                while True:
                    try:
                        status = await coordinator.status(self._timeline.gid)
                        if status is None or status.is_finished:
                            await self._on_ended(status)
                            return True
                        self._on_progress(status)
                        if status.outcome is Outcome.MIXED and all(each.state != "open" for each in status.branches):
                            return False
                    except QuorateError as error:
                        self._obstacle = reason_of(error)
                    await asyncio.sleep(POLL_INTERVAL_S)
        return False

    def _on_progress(self, status: TransactionStatus) -> None:
        self._learn_branches(status)
        if status.decision is not Outcome.UNDECIDED:
            self._timeline.on_decision(commit=status.decision is Outcome.COMMITTED, reason=status.reason)
            self._report_finished([branch.id for branch in status.branches if branch.state == status.decision.value])
        self._outcome = status.outcome
        if status.waits_for:
            self._obstacle = f"waiting for {status.waits_for}"

    async def _on_ended(self, status: TransactionStatus | None) -> None:
        self._outcome = status.outcome if status else Outcome.UNKNOWN
        if status and status.outcome in EXITS:
            self._timeline.on_decision(commit=status.outcome is Outcome.COMMITTED, reason=status.reason)
            self._report_finished(self._timeline.pending)
        if self._demo is not None:
            await self._demo.show("after")
            await self._demo.remove()

    def _report_finished(self, branches: list[str]) -> None:
        """Reports the branches that one read of the log has found finished. Compensations run in the reverse order of their steps."""
        for branch in branches if self._timeline.is_commit else reversed(branches):
            self._timeline.on_finish(branch)


async def _check_groups(client: Client, plan: Plan) -> None:
    """Refuses an unknown group, whose requests would otherwise wait for a leader until the deadline."""
    if named := [group for group in plan.groups if group != DEFAULT_GROUP]:
        hosted = (await client.group(DEFAULT_GROUP).status()).groups
        if unknown := [group for group in named if group not in hosted]:
            raise UsageError(
                f"the cluster has no group {unknown[0]!r}; if that is the start of a key with a colon, write the key as `:KEY`"
            )


def _server_class(is_database: bool) -> type[Participant]:
    """Imports the class on demand, because aiohttp is slow to import and SQLAlchemy is optional."""
    if not is_database:
        return ServiceParticipant
    return DatabaseParticipant
