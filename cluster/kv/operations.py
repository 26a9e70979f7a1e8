"""The typed records of the key-value service's commands and queries. Only decoder.py creates them, and nothing modifies them.

The frequent ones are not dataclasses, because mypyc leaves the constructor of a dataclass interpreted.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, final

from quorate.cluster.kv.history import HistoryLimits
from quorate.cluster.kv.locks import Branch
from quorate.cluster.kv_api.codes import DELETE, DELETE_RANGE, PUT, RANGE, TOO_LARGE
from quorate.cluster.kv_api.commands import prefix, single
from quorate.cluster.kv_api.limits import Refusal
from quorate.cluster.kv_api.queues import Demand, QueueKeys

_BAD_ARGUMENTS: Final = "INVALID_KEY", "INVALID_BOUND", "INVALID_NUMBER", "INVALID_OPERAND", "INVALID_TTL", "INVALID_LEASE_ID"


class EvaluationStage(Enum):
    """The stages of a transaction, in order. The error of an earlier stage takes precedence, as it does in etcd."""

    CHOOSE_BRANCHES = auto()
    CHECK_PUTS = auto()
    RUN = auto()


@dataclass(slots=True)
class Invalid:
    """A request or a part of one that could not be decoded. A part is an error only if its branch is chosen."""

    status: int
    message: str
    number: int = 0
    stage: EvaluationStage = EvaluationStage.RUN

    @property
    def is_bad_argument(self) -> bool:
        """True for the mistakes that an application can make in a well-formed request."""
        return self.status == TOO_LARGE or getattr(self.message, "code", "") in _BAD_ARGUMENTS

    def refusal(self) -> Refusal:
        return Refusal(self.status, self.message, self.number)


@final
class Put:
    __slots__ = ("code", "flags", "key", "lease", "value")

    def __init__(self, code: int, key: bytes, value: bytes, lease: int = 0, flags: int = 0) -> None:
        self.code = code
        self.key = key
        self.value = value
        self.lease = lease
        self.flags = flags


@final
class Delete:
    """A DELETE or a DELETE_RANGE."""

    __slots__ = ("code", "end", "flags", "limit", "start")

    def __init__(self, code: int, start: bytes, end: bytes, flags: int = 0, limit: int = 0) -> None:
        self.code = code
        self.start = start
        self.end = end
        self.flags = flags
        self.limit = limit


@final
class Selection:
    """A GET, a RANGE or a SELECT."""

    __slots__ = ("code", "end", "filters", "flags", "is_page", "limit", "revision", "sort_target", "start")

    def __init__(
        self,
        code: int,
        start: bytes,
        end: bytes,
        limit: int = 0,
        revision: int = 0,
        flags: int = 0,
        is_page: bool = True,
        sort_target: int = 0,
        filters: tuple[int, ...] = (),
    ) -> None:
        self.code = code
        self.start = start
        self.end = end
        self.limit = limit
        self.revision = revision
        self.flags = flags
        self.is_page = is_page
        """True if a result that is too large is truncated instead of refused."""
        self.sort_target = sort_target
        self.filters = filters
        """The lowest and highest mod revision, and the lowest and highest create revision. It is empty if there is no filter."""


@final
class Condition:
    """A comparison that must hold for every key of a range. An empty range counts as one missing key."""

    __slots__ = ("end", "field", "holds_if_missing", "operand", "relation", "start")

    def __init__(
        self, start: bytes, end: bytes, field: int, relation: Callable[[Any, Any], bool], operand: bytes | int, holds_if_missing: bool
    ) -> None:
        self.start = start
        self.end = end
        self.field = field
        """The position of the compared attribute in an unpacked record."""
        self.relation = relation
        self.operand = operand
        self.holds_if_missing = holds_if_missing


@final
class Transaction:
    """A TXN, or an EXTENDED_TXN, which has the semantics of etcd's Txn."""

    __slots__ = ("conditions", "is_extended", "otherwise", "then")

    def __init__(self, is_extended: bool, conditions: list[Condition], then: list[Step], otherwise: list[Step]) -> None:
        self.is_extended = is_extended
        self.conditions = conditions
        self.then = then
        self.otherwise = otherwise


class Swap:
    __slots__ = ("condition", "write")

    def __init__(self, condition: Condition, write: Put | Delete) -> None:
        self.condition = condition
        self.write = write


@final
class ExchangeJobs:
    __slots__ = ("demand", "finished", "keys")

    def __init__(self, keys: QueueKeys, finished: list[tuple[bytes, bytes]], demand: Demand) -> None:
        self.keys = keys
        self.finished = finished
        self.demand = demand

    @property
    def parts(self) -> list[Request | Condition]:
        """Operations that need the same permissions and the same lease as this command."""
        start, end = prefix(self.keys.prefix)
        parts: list[Request | Condition] = [Selection(RANGE, start, end), Delete(DELETE_RANGE, start, end)]
        if self.demand.turn:
            parts.append(Delete(DELETE, *single(self.demand.turn)))
        return [*parts, Put(PUT, start, b"", self.demand.lease)]


@dataclass(slots=True)
class Prepare:
    id: str
    began: int
    branch: Branch | Invalid


@dataclass(slots=True)
class Finish:
    id: str
    began: int
    commit: bool


@dataclass(slots=True)
class GrantLease:
    code: int
    ttl_ms: int
    id: int
    owner: bytes


@dataclass(slots=True)
class EndLease:
    lease: int
    expiry: tuple[object, object] | None = None
    """For an expiry, the log index of the lease's grant and the term of the leader that proposed it. It is None for a revocation."""


@dataclass(slots=True)
class CheckpointLeases:
    term: Any
    number: Any
    clock_ms: int
    renewed: list[int]
    recorded: list[int]


@dataclass(slots=True)
class Compact:
    revision: int
    is_once: bool = False
    """True if a repetition fails, as it does in etcd."""


@dataclass(slots=True)
class ReadLease:
    lease: int
    with_keys: bool


@dataclass(slots=True)
class ListIds:
    """A LEASES query if `after` is a number, and a PREPARED query if it is a string."""

    after: int | str


class Simple(Enum):
    """The operations without arguments."""

    EMPTY_REVISION = auto()
    STATS = auto()


Step = Put | Delete | Selection | Transaction | Invalid
LeaseRequest = GrantLease | EndLease | CheckpointLeases | ReadLease
Request = Step | Swap | ExchangeJobs | Prepare | Finish | LeaseRequest | Compact | HistoryLimits | ListIds | Simple


def parts_of(request: Request) -> list[Request | Condition]:
    """Returns the conditions and operations of a transaction's branches, a swap or an exchange of jobs. Others are their only part."""
    if type(request) is ExchangeJobs:
        return request.parts
    if type(request) is not Transaction:
        return [request.write, request.condition] if type(request) is Swap else [request]
    parts: list[Request | Condition] = [*request.conditions]
    for step in request.then + request.otherwise:
        parts += parts_of(step) if type(step) is Transaction else (step,)
    return parts
