"""Connects the runs of durable sagas with the children that they call.

The children of one step are a *family*. While the parent is undecided, a child that returns is *prepared*: it reports its result, and waits
for the parent's decision. The family is one branch of the parent's transaction, so a rollback reaches it in the order of the journal.

Invariants:

- A child reports when it is prepared, or else when it has ended. A refusal is therefore reported only after its compensations.
- Work on a whole family is left to the last steps of the command, so that neither its size nor its depth can block the node.
"""

from msgpack import unpackb

from quorate.steps import Steps
from quorate.transactions.model.encoding import Refusal
from quorate.transactions.model.records import ACTIVE, AS_DECIDED, COMMITTED, BranchState, Mode, TransactionRecord
from quorate.transactions.model.sagas.commands import Event, StartRun
from quorate.transactions.model.sagas.records import CHILDREN_BYTES_MAX, ChildResult, Family, Run, RunState, StepState, family_name
from quorate.transactions.node.coordinator.decisions import NOTE_LENGTH_MAX
from quorate.transactions.node.coordinator.sagas import decisions, transitions

ERROR_LENGTH_MAX = 300
"""The length to which the reason of a child is cut, because the parent's journal holds up to a thousand of them."""
OVERSIZED = f"the results of the children must be at most {CHILDREN_BYTES_MAX} bytes in total; return references to the data instead"


class FamilyDecisions(decisions.SagaDecisions):
    """Adds children to the runs of the coordinator's replicated state."""

    def _call_children(self, now_ms: int, parent: Run, event: Event) -> bool:
        step_index, (_, children) = len(parent.steps) - 1, transitions.read_children(event)
        if len(self.runs.unfinished) + len(children) > decisions.RUNS_MAX:
            return False
        starts = []
        for position, (saga, timeout_ms, retention_ms, arguments) in enumerate(children):
            gid, (name, _, version) = parent.child_gid(step_index, position), saga.rpartition("/")
            if self.runs.find(key := f"{name}/{parent.gid}.{step_index + 1}.{position + 1}") is not None:
                raise Refusal(f"the ID of the child {key} is taken")
            starts.append(StartRun(gid, key, int(version), arguments, timeout_ms, retention_ms, parent.trace, ""))
            self._check_start(starts[-1])
        self._last_steps.append(self._start_all(now_ms, starts, parent))
        return True

    def _start_all(self, now_ms: int, starts: list[StartRun], parent: Run) -> Steps[None]:
        family, is_dependent = family_name(parent.gid, len(parent.steps) - 1), parent.decision == ACTIVE
        for position, start in enumerate(starts):
            self.runs.put(
                start.new_run(now_ms)._replace(parent=family, position=position, is_dependent=is_dependent, depth=parent.depth + 1)
            )
            yield

    # From the children to the parent

    def _update(self, now_ms: int, run: Run) -> Run:
        if not run.parent or (old := self.runs.unfinished.get(run.gid)) is None:
            return super()._update(now_ms, run)
        run = super()._update(now_ms, run)
        if run.state == RunState.ENDED or (run.is_prepared and not old.is_prepared):
            self._report(now_ms, run)
        return run

    def _report(self, now_ms: int, child: Run) -> None:
        gid, _, step_index = child.parent.partition(".")
        if (parent := self.runs.unfinished.get(gid)) is None:
            return
        if child.is_mixed and child.is_dependent:
            self.runs.put(parent := parent._replace(mixed_child=child.key))
        if parent.steps[int(step_index)].state == StepState.PENDING and parent.state <= RunState.STUCK:
            self._update(now_ms, self._with_result(now_ms, parent, child))
        elif child.parent not in self.runs.families and (transaction := self.unfinished.get(gid)) is not None:
            self._last_steps.append(self._continue_families(now_ms, transaction))

    def _with_result(self, now_ms: int, parent: Run, child: Run) -> Run:
        step, result = parent.steps[-1], _result_of(child)
        is_atomic = Family(*unpackb(step.arguments)).is_atomic and child.is_dependent
        if len(step.value) + len(result.value) > CHILDREN_BYTES_MAX:
            result = result._replace(value=b"", error=result.error or OVERSIZED)
        if not (is_atomic and step.error) or child.is_mixed:  # While the family rolls back, only a mixed outcome is news.
            parent = transitions.with_child_result(parent, result)
        if is_atomic and result.error and not step.error:
            self._last_steps.append(self._decide_all(now_ms, child.parent, f"its sibling {child.key} has not succeeded"))
        is_refused = is_atomic and bool(parent.steps[-1].error)
        is_waiting = child.parent in self.runs.families if is_refused else self.runs.unreported_counts[child.parent] > 0
        return parent if is_waiting else transitions.after_children(parent, now_ms, is_refused=is_refused)

    # From the parent to the children

    def _store_or_end(self, now_ms: int, transaction: TransactionRecord) -> None:
        super()._store_or_end(now_ms, transaction)
        for branch in transaction.branches:
            if branch.mode == Mode.CHILDREN:
                self._last_steps.append(self._continue_families(now_ms, transaction))
                return

    def _continue_families(self, now_ms: int, earlier: TransactionRecord) -> Steps[None]:
        """Passes the decision to each family whose turn it is, or that an operator has given up. Finishes the branches of empty ones."""
        transaction = self.unfinished.get(earlier.gid, earlier)
        reason = "" if transaction.state == COMMITTED else f"its parent {transaction.gid} was rolled back: {transaction.reason}"
        due = transaction.due_branches
        for branch in (
            each for each in transaction.branches if each.mode == Mode.CHILDREN and (each in due or each.state != BranchState.OPEN)
        ):
            family = family_name(transaction.gid, int(branch.id.rpartition(".")[2]) - 1)
            if family in self.runs.families:
                yield from self._decide_all(now_ms, family, reason)
            elif branch in due and (current := self.unfinished.get(transaction.gid)) is not None:
                self._store_or_end(now_ms, current := current.with_branch(branch.id, AS_DECIDED[current.state]))
                if not current.has_ended and not current.open_branches:
                    self._on_branches_finished(now_ms, current)
                elif self.on_decided is not None:
                    self.on_decided(current.gid)

    def _decide_all(self, now_ms: int, family: str, reason: str) -> Steps[None]:
        """Commits the prepared members of a family, or rolls all of them back if there is a reason."""
        for gid in sorted(self.runs.families.get(family, ())):
            if (child := self.runs.unfinished.get(gid)) is not None and child.decision == ACTIVE:
                self._update(now_ms, transitions.decided_by_parent(child, reason[:NOTE_LENGTH_MAX], now_ms))
            yield


def _result_of(child: Run) -> ChildResult:
    if child.is_mixed:
        return ChildResult(child.position, StepState.FAILED, b"", f"run {child.key} has a mixed outcome")
    if child.is_prepared or child.decision == COMMITTED:
        return ChildResult(child.position, StepState.DONE, child.result, "")
    return ChildResult(child.position, StepState.REFUSED, child.result, child.reason[:ERROR_LENGTH_MAX] or "it was rolled back")
