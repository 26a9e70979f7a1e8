"""The records, commands and query of the transactions that are begun through dtm's protocol.

What dtm calls a gid is a *name* here, because callers choose it. A *forward* call is an action, a confirm or a commit, and a *backward*
call is a compensation, a cancel or a rollback.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum, StrEnum
from typing import Any, NamedTuple, Self

from quorate.transactions.model.commands import Command, Query
from quorate.transactions.model.encoding import Done, Item, Record, Request, ResultTag, Unknown
from quorate.transactions.model.records import ACTIVE, COMMITTED, DTM, ROLLED_BACK, Branch, Mode
from quorate.transactions.model.sagas.commands import Denied, Started

NAME_LENGTH_MAX = 128
"""The size of the gid and branch_id columns in dtm's barrier tables."""
CHECK_BACK = "00"
"""The branch id with which dtm queries the sender of a message."""

DONE, REFUSED, UNDONE, SKIPPED = 1, 2, 4, 8
"""The bits of a branch's progress: its forward call has succeeded or been refused, its backward call has succeeded, or it never began."""
FINISHED = {ACTIVE: DONE, COMMITTED: DONE, ROLLED_BACK: UNDONE | SKIPPED}
"""The bits with which a branch needs no further call, by the state of its transaction."""
MIXED = 3
"""The `DtmRecord.state` of a transaction in which an operator has resolved a branch against the decision."""


class Kind(StrEnum):
    SAGA = "saga"
    TCC = "tcc"
    XA = "xa"
    MESSAGE = "msg"


OPS: Mapping[str, tuple[str, str]] = {
    Kind.SAGA: ("action", "compensate"),
    Kind.TCC: ("confirm", "cancel"),
    Kind.XA: ("commit", "rollback"),
    Kind.MESSAGE: ("action", ""),
}
"""The `op` parameter of the forward and the backward call."""


class Operation(IntEnum):
    PREPARE = 0
    REGISTER = 1
    SUBMIT = 2
    ABORT = 3


class Options(NamedTuple):
    """The caller's options. As in dtm, a zero or empty value selects the default."""

    timeout_ms: int = 0
    retry_interval_ms: int = 0
    call_timeout_ms: int = 0
    retry_limit: int = 0
    delay_ms: int = 0
    is_concurrent: bool = False
    headers: str = ""
    """A JSON object. It may contain secrets, so it is sent only to the branches."""
    check_url: str = ""
    check_service: str = ""

    def updated(self, later: Options) -> Options:
        return Options._make(new or old for old, new in zip(self, later, strict=True))


class DtmBranch(NamedTuple):
    id: str
    service: str
    """The name under which the service was allowed, for operators."""
    forward_url: str
    backward_url: str
    payload: bytes
    after: bytes = b""
    """In a concurrent saga, the indexes of the steps that must succeed before this one, and are compensated after it."""


class DtmRecord(NamedTuple):
    name: str
    kind: str
    gid: str
    submit_id: str
    """The `DtmRequest.id` of the request that has submitted the transaction."""
    began_ms: int
    options: Options
    branches: tuple[DtmBranch, ...]
    progress: bytes
    """One byte for each branch."""
    state: int = ACTIVE
    """The decision. This and the following fields are set only in the result of a query, and once the transaction has ended."""
    reason: str = ""
    ended_ms: int = 0

    @property
    def status(self) -> str:
        """The status in dtm's terms. dtm has none for a mixed outcome, and each of its final ones would be false."""
        if self.state == MIXED:
            return "mixed"
        if self.state == ACTIVE:
            return "submitted" if self.kind == Kind.SAGA else "prepared"
        if self.state == COMMITTED:
            return "succeed" if self.ended_ms else "submitted"
        return "failed" if self.ended_ms else "aborting"

    @property
    def check_back(self) -> Branch:
        """Stands for the sender of a message in reports and in the retry state."""
        return Branch(CHECK_BACK, Mode.DTM, self.options.check_service)

    def as_branch(self, branch: DtmBranch) -> Branch:
        return Branch(branch.id, Mode.DTM, branch.service, worker=DTM + self.kind)

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> DtmRecord:
        record = cls(*row)
        return record._replace(options=Options(*record.options), branches=tuple(map(DtmBranch._make, record.branches)))


class DtmRequest(Request[Started | Denied], tag=Command.DTM_REQUEST):
    """One request of a caller. The result has the transaction's gid."""

    operation: int
    name: str
    kind: str
    id: str
    """A new gid. It becomes that of a new transaction, and tells a node's retry from the caller's repeat."""
    options: Sequence[object]
    branches: Sequence[Item[DtmBranch]]
    reason: str


class ReportCalls(Request[Done], tag=Command.REPORT_CALLS):
    """Adds the leader's bits to the progress of all branches. With a reason, it rolls an undecided saga back."""

    gid: str
    progress: bytes
    reason: str


class DtmResult(Record, tag=ResultTag.OK):
    record: DtmRecord

    @classmethod
    def from_row(cls, row: list[Any]) -> Self:
        return cls(DtmRecord.from_row(row[1]))


class GetDtm(Request[DtmResult | Unknown], tag=Query.DTM):
    """Reads a transaction without its headers."""

    name: str


DtmCommand = DtmRequest | ReportCalls
