"""Applies the requests of dtm's protocol, and the leader's reports on the calls that it has made.

A saga is undecided while its actions run, and commits when the last one has succeeded. The other kinds are undecided while they are
prepared, and their calls are phase two.

Invariants:

- A name belongs to one transaction. A request that differs from the stored transaction is denied, never ignored.
- The branches of the ordinary record and of the `DtmRecord` are the same, in the same order.
"""

from collections.abc import Callable
from operator import or_

from quorate.steps import Steps
from quorate.transactions.model.commands import RESOLVED_AS_MIXED, Decision, Expire
from quorate.transactions.model.encoding import Done, Refusal, Unknown, row_reader
from quorate.transactions.model.records import (
    ACTIVE,
    AS_DECIDED,
    BRANCH_BYTES_MAX,
    COMMITTED,
    DTM,
    ROLLED_BACK,
    TIMEOUT_MS_MAX,
    BranchState,
    TransactionRecord,
    is_gid,
)
from quorate.transactions.model.sagas.commands import Denied, Started
from quorate.transactions.node.coordinator.decisions import BRANCHES_MAX
from quorate.transactions.node.coordinator.dtm.records import (
    DONE,
    FINISHED,
    MIXED,
    NAME_LENGTH_MAX,
    SKIPPED,
    UNDONE,
    DtmBranch,
    DtmRecord,
    DtmRequest,
    DtmResult,
    Kind,
    Operation,
    Options,
    ReportCalls,
)
from quorate.transactions.node.coordinator.dtm.table import DtmTable
from quorate.transactions.node.coordinator.sagas.families import FamilyDecisions

PREPARED_TIMEOUT_MS = 35_000
"""dtm's default for the time after which a prepared transaction is rolled back, or a message is checked back."""

_read_branch, _read_options = row_reader(DtmBranch), row_reader(Options)


class DtmDecisions(FamilyDecisions):
    """Adds the transactions of dtm's protocol to the coordinator's replicated state."""

    def __init__(self) -> None:
        super().__init__()
        self.dtm = DtmTable()
        self.on_dtm_changed: Callable[[str, bool], None] | None = None
        """The leader's callback for a transaction that has been decided or has ended, or, with True, for a saga that has begun."""

    def request(self, now_ms: int, request: DtmRequest) -> Started | Denied:
        operation, options = Operation(request.operation), _read_options(request.options)
        branches = tuple(map(_read_branch, request.branches))
        _check(request, options, branches)
        has_steps = operation != Operation.REGISTER and (bool(branches) or (operation, request.kind) == (Operation.SUBMIT, Kind.SAGA))
        if (record := self._dtm_record(request.name)) is None:
            if operation == Operation.PREPARE or (operation == Operation.SUBMIT and has_steps):
                return self._begin_dtm(now_ms, request, options, branches)
            return Denied("no transaction has this gid; prepare it first")
        if request.id in (record.gid, record.submit_id):
            return Started(record.gid)
        if record.kind and record.kind != request.kind:
            return Denied(f"this gid belongs to a transaction of the type {record.kind}")
        if has_steps and record.kind and branches != record.branches:
            return Denied("this gid belongs to a transaction with other steps; give a new transaction its own gid")
        match operation, record.status:
            case Operation.REGISTER, "prepared":
                return self._register_dtm(record, branches)
            case Operation.SUBMIT | Operation.ABORT, "prepared":
                self._decide_dtm(now_ms, request, options)
            case (Operation.PREPARE, "prepared") | (Operation.SUBMIT, "submitted") | (Operation.ABORT, "aborting" | "failed"):
                pass  # The caller has repeated its request.
            case _, status:
                return Denied(
                    f"cannot {operation.name.lower()}, because the transaction has the status {status!r}"
                    + (record.reason and f": {record.reason}")
                )
        return Started(record.gid)

    def _begin_dtm(self, now_ms: int, request: DtmRequest, options: Options, branches: tuple[DtmBranch, ...]) -> Started:
        gid, is_saga = request.id, request.kind == Kind.SAGA
        if self.has_record(gid):
            raise Refusal(f"transaction {gid} already exists")
        self._check_room()
        self.mark_strict()
        record = DtmRecord(request.name, request.kind, gid, "", now_ms, options, branches, bytes(len(branches)))
        timeout_ms = options.timeout_ms or (0 if is_saga else PREPARED_TIMEOUT_MS)
        ordinary = tuple(map(record.as_branch, branches))
        self.dtm.put(record)
        self._store(TransactionRecord(gid, DTM + record.kind, now_ms, timeout_ms and now_ms + timeout_ms, 2, ordinary))
        self.outcomes.labels[gid] = record.name
        if not is_saga and request.operation == Operation.SUBMIT:
            self._decide_dtm(now_ms, request, options)
        elif is_saga and not branches:
            self._record_decision(now_ms, self.unfinished[gid], commit=True, reason="")
        elif is_saga and self.on_dtm_changed is not None:
            self.on_dtm_changed(gid, True)
        return Started(gid)

    def _register_dtm(self, record: DtmRecord, branches: tuple[DtmBranch, ...]) -> Started | Denied:
        (branch,) = branches
        if branch not in record.branches:
            if any(each.id == branch.id for each in record.branches):
                return Denied(f"the transaction already has a different branch with the branch_id {branch.id}")
            _check_count(len(record.branches) + 1)
            transaction = self.unfinished[record.gid]
            self.dtm.put(record._replace(branches=(*record.branches, branch), progress=record.progress + bytes(1)))
            self._store(transaction.with_branches((*transaction.branches, record.as_branch(branch))))
        return Started(record.gid)

    def _decide_dtm(self, now_ms: int, request: DtmRequest, options: Options) -> None:
        record = self.dtm.find(request.name)
        assert record is not None, request.name
        transaction, commit = self.unfinished[record.gid], request.operation == Operation.SUBMIT
        if commit and transaction.is_restored:
            raise Refusal(f"transaction {record.gid} needs an operator: {transaction.reason}")
        self.dtm.put(record._replace(submit_id=request.id, options=record.options.updated(options)))
        self._record_decision(now_ms, transaction, commit=commit, reason=request.reason or "it was aborted by its caller")

    def report_calls(self, now_ms: int, report: ReportCalls) -> Done:
        if (record := self.dtm.unfinished.get(report.gid)) is None:
            return Done()
        progress = bytes(map(or_, record.progress, report.progress, strict=True))
        self.dtm.put(record._replace(progress=progress))
        transaction = self.unfinished[report.gid]
        state = transaction.state
        if state == ACTIVE:
            has_succeeded = all(bits & DONE for bits in progress)
            if record.kind != Kind.SAGA or transaction.is_restored or not (has_succeeded or report.reason):
                return Done()
            state = COMMITTED if has_succeeded else ROLLED_BACK
        branches = list(transaction.branches)
        for index, bits in enumerate(progress):
            if branches[index].state == BranchState.OPEN and bits & FINISHED[state]:
                branches[index] = branches[index]._replace(state=BranchState.REFUSED if bits & SKIPPED else AS_DECIDED[state])
        transaction = transaction.with_branches(tuple(branches))
        if transaction.state == ACTIVE:
            self._record_decision(now_ms, transaction, commit=state == COMMITTED, reason=report.reason)
        else:
            self._store_or_end(now_ms, transaction)
        return Done()

    def get_dtm(self, name: str) -> DtmResult | Unknown:
        record = self._dtm_record(name)
        return Unknown() if record is None else DtmResult(_without_headers(record))

    def _dtm_record(self, name: str) -> DtmRecord | None:
        """Returns a record with its decision."""
        record = self.dtm.find(name)
        if record is None or record.ended_ms or (transaction := self.unfinished[record.gid]).state == ACTIVE:
            return record
        return record._replace(state=transaction.state, reason=transaction.reason)

    # dtm's transactions as ordinary ones

    def begin_anew(self, index: int) -> None:
        """Leaves the prepared messages of a restored backup to their check-backs, which know the outcome better than an operator."""
        messages = [self.unfinished[gid] for gid, record in self.dtm.unfinished.items() if record.kind == Kind.MESSAGE]
        super().begin_anew(index)
        for transaction in messages:
            self._store(transaction)

    def _is_closed(self, transaction: TransactionRecord) -> bool:
        if transaction.gid in self.dtm.unfinished:
            raise Refusal(f"transaction {transaction.gid} was begun through dtm's protocol, so only that protocol can add branches")
        return super()._is_closed(transaction)

    def _record_decision(self, now_ms: int, transaction: TransactionRecord, *, commit: bool, reason: str) -> Decision:
        decision = super()._record_decision(now_ms, transaction, commit=commit, reason=reason)
        if self.on_dtm_changed is not None and transaction.gid in self.dtm.unfinished:
            self.on_dtm_changed(transaction.gid, False)
        return decision

    def _remember(self, now_ms: int, transaction: TransactionRecord) -> None:
        super()._remember(now_ms, transaction)
        if (record := self.dtm.unfinished.get(transaction.gid)) is not None:
            ended = _without_headers(record)._replace(state=transaction.state, reason=transaction.reason, ended_ms=now_ms or 1)
            if transaction.is_resolved:
                ended = _as_resolved(ended, transaction)
            self.dtm.end(ended, self.outcomes.clock.steady_ms)
            if self.on_dtm_changed is not None:
                self.on_dtm_changed(transaction.gid, False)

    def expire(self, now_ms: int, command: Expire) -> Steps[Done]:
        self.dtm.evict(self.outcomes.clock.steady_ms)
        return super().expire(now_ms, command)


def _as_resolved(record: DtmRecord, transaction: TransactionRecord) -> DtmRecord:
    """Counts a call as made if an operator has vouched for its effect."""
    made = DONE if transaction.state == COMMITTED else UNDONE
    vouched = (made * (each.state == BranchState.RESOLVED and not each.contradicts(transaction.state)) for each in transaction.branches)
    record = record._replace(progress=bytes(map(or_, record.progress, vouched)))
    return record._replace(state=MIXED, reason=RESOLVED_AS_MIXED) if transaction.is_mixed else record


def _without_headers(record: DtmRecord) -> DtmRecord:
    return record._replace(options=record.options._replace(headers="")) if record.options.headers else record


def _check(request: DtmRequest, options: Options, branches: tuple[DtmBranch, ...]) -> None:
    """Raises Refusal unless the request is valid for its kind, and within the limits."""
    kind, operation = Kind(request.kind), Operation(request.operation)
    if not (0 < len(request.name) <= NAME_LENGTH_MAX and request.name.isprintable() and is_gid(request.id)):
        raise Refusal(f"gid must have 1 to {NAME_LENGTH_MAX} printable characters, got {request.name!r:.140}")
    if (kind == Kind.SAGA and operation == Operation.PREPARE) or (kind in (Kind.SAGA, Kind.MESSAGE) and operation == Operation.REGISTER):
        raise Refusal(f"a transaction of the type {kind} cannot {operation.name.lower()}; pass its steps to submit")
    if not all(0 <= value <= TIMEOUT_MS_MAX for value in options if type(value) is int):
        raise Refusal(f"timeouts, intervals and delays must be between 0 and {TIMEOUT_MS_MAX // 86_400_000} days")
    _check_count(len(branches))
    for branch in branches:
        if not (0 < len(branch.id) <= NAME_LENGTH_MAX and branch.id.isprintable()):
            raise Refusal(f"branch_id must have 1 to {NAME_LENGTH_MAX} printable characters, got {branch.id!r:.140}")
        if len(branch.payload) > BRANCH_BYTES_MAX:
            raise Refusal(
                f"the payload of branch {branch.id} must be at most {BRANCH_BYTES_MAX} bytes, got {len(branch.payload)}; store the data "
                "elsewhere and pass a reference to it"
            )


def _check_count(branch_count: int) -> None:
    if branch_count > BRANCHES_MAX:
        raise Refusal(f"a transaction can have at most {BRANCHES_MAX} branches; split it into several transactions")
