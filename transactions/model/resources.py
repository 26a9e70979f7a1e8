"""The interfaces of the participants in a transaction, which correspond to the resource managers of X/Open XA.

Invariants:

- `prepare` returns only once the branch is durable and can be committed whatever happens next.
- `finish` is idempotent, may be called by any process, and always returns the final state of the branch in the resource.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Container, Mapping
from enum import Enum
from hashlib import blake2b
from typing import Any, NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.model.records import Mode

BRANCH_LENGTH_MAX = 64
"""The maximum length of a branch name, which is MariaDB's limit for one part of an XID."""
PREFIX = "quorate"
TOPICS = "_topics"
"""The name of the resource manager for messages, and of the group that stores the messages.

The name cannot clash with a database name, because database names start with a letter.
"""

_TEXT = re.compile(rf"{PREFIX}-([0-9a-f]{{16}})-([0-9a-f]{{32}})-([A-Za-z0-9_.]{{1,{BRANCH_LENGTH_MAX}}})")


class BranchId(NamedTuple):
    """The global id of a branch, as used in the log, in databases and in the responses of other services."""

    coordinator: str
    """The id of the coordinator that decides the branch, as 16 hexadecimal digits."""
    gid: str
    """The id of the transaction, as 32 hexadecimal digits."""
    branch: str
    """A name that is unique within the transaction. It consists of letters, digits, "_" and "."."""

    def __str__(self) -> str:
        return f"{PREFIX}-{self.coordinator}-{self.gid}-{self.branch}"

    @property
    def is_valid(self) -> bool:
        found = _TEXT.fullmatch(str(self))
        return found is not None and found.groups() == self

    @classmethod
    def parse(cls, text: str) -> BranchId | None:
        """Parses a branch id, or returns None if the text is not the id of a Quorate branch."""
        found = _TEXT.fullmatch(text)
        return cls(*found.groups()) if found else None


class BranchResult(Enum):
    """The final state of a branch in its resource. A heuristic outcome is kept until an operator resolves it."""

    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"
    HEURISTIC = "heuristic"
    """The resource finished the branch contrary to the coordinator's decision, or the branch's outcome cannot be determined."""


class Work(ABC):
    """The open local transaction of a branch, in the process that runs it."""

    details: Mapping[str, str | int] = {}
    """The data that another process needs to finish the branch, such as a connection id. The log stores it with the branch."""

    @property
    def session(self) -> object:
        """The object that the application uses. For a database, it is an AsyncSession. For any other resource, it is the `Work` object
        itself.
        """
        return self

    @property
    def leftover(self) -> str:
        """A description of the changes that a rollback in this process did not undo, or an empty string if there are none."""
        return ""

    @property
    def has_written(self) -> bool:
        """False if the branch is known to have only read."""
        return True

    async def flush(self) -> None:
        """Sends the session's pending changes at the end of its block, so that generated values and errors appear there."""
        return

    @abstractmethod
    async def prepare(self) -> None:
        """Votes yes by making the branch durable, and closes the session. After that, only `finish` can commit or roll back the branch.

        If this method raises an error, the branch has voted no and is rolled back. After a cancellation or a lost connection, it is unknown
        whether the branch was prepared, and `finish` handles both cases.
        """

    async def commit(self) -> None:
        """Commits the branch, and thereby decides the transaction.

        It is called only after `prepare` has succeeded and no other branch can still vote no. Raises Uncertain if the outcome is unknown.
        After any other error, the branch has been rolled back.
        """
        raise NotImplementedError(type(self).__name__)

    @abstractmethod
    async def abandon(self) -> None:
        """Rolls back the branch unless it is prepared. This method never raises. If the rollback fails, the method closes the connection,
        which makes the database roll back.
        """


class ResourceManager(ABC):
    """A database or any other resource that can prepare, commit and roll back."""

    name: str
    identity = ""
    """What distinguishes a database from others with the same name. It is set by `open`, and is empty for the cluster's own groups."""
    asks_for_decisions = False
    """True if the resource itself queries the coordinator for the outcome of abandoned branches.

    The branches of such a resource do not have to be registered before they are prepared.
    """
    decides = False
    """True if the resource cannot prepare, so that its local commit decides the transaction.

    Such a transaction can contain no other participant except messages.
    """
    has_details = False
    """True if the resource's branches have `details`, which are known only after a branch has begun."""

    @abstractmethod
    async def open(self, coordinator: str) -> None:
        """Checks the resource's configuration, sets the resource up, and stores the coordinator's id in the resource.

        This method is called before the first branch begins. Raises BadRequest if another coordinator uses the resource, or if a setting or
        privilege is missing. The message explains the remedy.
        """

    @abstractmethod
    async def begin(self, branch: BranchId, *, timeout: float) -> Work:
        """Begins a local transaction for the branch. Lock waits in that transaction time out after `timeout` seconds."""

    @abstractmethod
    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        """Commits or rolls back the branch. A rollback also makes a later `prepare` fail.

        Raises Unavailable if the resource is unreachable or cannot finish the branch yet. The caller should then retry later.
        """

    @abstractmethod
    async def prepared(self) -> list[BranchId]:
        """Returns the prepared branches in this resource, including those of other coordinators."""

    @abstractmethod
    async def close(self) -> None: ...


class DatabaseResource(ResourceManager):
    """A database outside the cluster, which stores its own `identity` and the records of its branches."""

    may_fail_over = False
    """True if the database must be scanned for branches that a replica has brought back. See core/recovery.py."""

    @abstractmethod
    async def read_identity(self) -> str:
        """Returns the identity of the database that the connections reach now."""

    def check_identity(self, found: str) -> None:
        """Raises BadRequest unless `found` is the identity that `open` read, under which running transactions register their branches."""
        if found != self.identity:
            raise BadRequest(
                f"the URL of database {self.name} led to {self.identity} and now leads to {found}, which is another database or has "
                "lost the rows of quorate_branches; correct the URL, or restart this process if the change is intended"
            )

    @abstractmethod
    async def unfinished(self, coordinator: str) -> dict[BranchId, Mode]:
        """Returns the coordinator's branches that have completed only their first phase in this database."""

    @abstractmethod
    async def finish_again(self, branch: BranchId, mode: Mode, *, commit: bool) -> str:
        """Repeats the second phase of an `unfinished` branch. Returns a description of any changes that could not be undone."""

    @abstractmethod
    async def remove_old(self, horizon_ms: int, kept: Container[str] = ()) -> bool:
        """Deletes some of the records that had expired by a Unix time, except those of the `kept` gids. Returns True if more may remain."""


class DecidingResource(DatabaseResource):
    """A database whose local commit can decide a transaction."""

    settles = False
    """True if this process responds to the broker's status checks, which ask whether a transaction in this database has committed."""

    @property
    def deciders(self) -> tuple[str, ...]:
        """The names by which held messages refer to this database. New messages use the first."""
        return (f"{self.name}:{self.identity}",)

    @abstractmethod
    async def recorded_commit(self, branch: BranchId) -> bool | None:
        """Returns True if the branch has committed, False if `settle` has prevented that, and None if there is no record."""

    @abstractmethod
    async def settle(self, branch: BranchId) -> bool:
        """Returns whether the branch has committed. If it has not, this call ensures that it never will."""


class Operation(Enum):
    """The phase of a TCC action."""

    TRY = "try"
    CONFIRM = "confirm"
    CANCEL = "cancel"


class LocalResource(ABC):
    """A database that runs TCC actions. Each phase runs in one local transaction, which commits immediately."""

    @abstractmethod
    async def run[T](self, branch: BranchId, operation: Operation, work: Callable[[Any], Awaitable[T]]) -> T | None:
        """Calls the function (`work`) with a session, at most once. A barrier row, written in the same database transaction, records that
        the operation ran.

        Returns None without calling the function if the operation has already run, or if it is a CANCEL whose TRY never ran. A TRY that
        arrives after its CANCEL raises Refused. An error in the function rolls the whole database transaction back.
        """

    @abstractmethod
    async def try_once(self, branch: BranchId, work: Callable[[Any], Awaitable[object]], encode: Callable[[object], bytes]) -> bytes:
        """Runs a TRY like `run`, and stores its encoded result in the same database transaction. Every call returns that result.

        An unacknowledged commit raises an error, because a concurrent call might have committed another result instead.
        """

    @abstractmethod
    async def cancel_with_result(self, branch: BranchId, work: Callable[..., Awaitable[None]], decode: Callable[[bytes], object]) -> None:
        """Runs a CANCEL like `run`, and passes the result that `try_once` has stored as the keyword argument `result`."""


class UndoingResource(ABC):
    """A database whose local transactions commit immediately and write an undo log (AT mode)."""

    @abstractmethod
    async def undo(self, branch: BranchId) -> str:
        """Undoes a local transaction, or makes its commit fail if it has not committed yet.

        Returns an empty string on success. Otherwise, returns a description of the rows that could not be restored because they were
        changed after the commit. If this method raises an error, it is called again later.
        """

    @abstractmethod
    async def forget(self, branch: BranchId) -> None:
        """Deletes the undo log of a branch whose transaction has committed."""


def check_name(name: str, what: str, length_max: int = 32) -> str:
    """Returns the name, or raises BadRequest if it cannot be used in a branch id."""
    if not isinstance(name, str) or not re.fullmatch(rf"[A-Za-z][A-Za-z0-9_]{{0,{length_max - 1}}}", name):
        raise BadRequest(
            f"the {what} name must be 1 to {length_max} letters, digits or underscores and start with a letter, got {name!r:.80}"
        )
    return name


def name_of_group(group: str) -> str:
    """Returns the resource name of a key-value group. It cannot clash with a database name, which contains no dot."""
    fits = re.fullmatch(r"[A-Za-z0-9_]{1,40}", group)
    return f"keys.{group if fits else blake2b(group.encode(), digest_size=16).hexdigest() + '.'}"
