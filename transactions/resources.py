"""What can take part in a transaction, as the coordinator's clients see it: X/Open's resource managers.

The rule: `prepare` returns only once the branch is durable and can be committed whatever happens next; `finish` may be repeated, by any
process, as often as need be, and always tells what the resource holds in the end.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum
from hashlib import blake2b
from typing import Any, NamedTuple, TypeVar

from quorate.errors import BadRequest

T = TypeVar("T")

BRANCH_LENGTH_MAX = 64
"""What MariaDB takes for one part of a name."""
PREFIX = "quorate"
TOPICS = "_topics"
"""The resource manager of messages, and the group of the cluster that has them. Names of databases begin with a letter."""

_TEXT = re.compile(rf"{PREFIX}-([0-9a-f]{{16}})-([0-9a-f]{{32}})-([A-Za-z0-9_.]{{1,{BRANCH_LENGTH_MAX}}})")


class BranchId(NamedTuple):
    """Names a branch everywhere: in the log, in a database, in the answer of another service."""

    coordinator: str
    """16 hexadecimal digits: which replicated log decides about it."""
    gid: str
    """32 hexadecimal digits: the transaction."""
    branch: str
    """Letters, digits, "_" and ".": unique within the transaction."""

    def __str__(self) -> str:
        return f"{PREFIX}-{self.coordinator}-{self.gid}-{self.branch}"

    @classmethod
    def parse(cls, text: str) -> "BranchId | None":
        """None for what is no branch of ours."""
        found = _TEXT.fullmatch(text)
        return cls(*found.groups()) if found else None


class Finished(Enum):
    """What a resource holds in the end. Everything but the first two is kept until an operator has looked at it."""

    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"
    HEURISTIC = "heuristic"
    """The resource decided alone, against the coordinator; or nothing proves what it did."""


class Work(ABC):
    """One branch in the process that works on it: an open local transaction."""

    details: Mapping[str, str | int] = {}
    """What another process needs to finish the branch, such as a connection's number. Kept with the branch in the log."""

    @property
    def session(self) -> object:
        """What the application works with: an AsyncSession for a database, and otherwise this object."""
        return self

    @property
    def leftover(self) -> str:
        """After a rollback in this process, describes the changes that it did not undo. Empty if there are none."""
        return ""

    @abstractmethod
    async def prepare(self) -> None:
        """Vote yes: durable, and committed or rolled back only by `finish`. Any error is a no, and the branch is rolled back.
        After a cancellation or a lost connection the outcome is unknown, and `finish` settles it. The session is closed."""

    async def commit(self) -> None:
        """Decide the transaction: it has no other branch that could say no, and this one has not said so in `prepare`. Uncertain if nobody
        knows what became of it; after any other error it is rolled back."""
        raise NotImplementedError(type(self).__name__)

    @abstractmethod
    async def abandon(self) -> None:
        """Roll back what is not prepared. Never raises: a transaction whose connection is lost is rolled back by its database."""


class ResourceManager(ABC):
    """One database, or anything else that can prepare, commit and roll back."""

    name: str
    asks_for_decisions = False
    """What is left prepared here asks the coordinator by itself, so its log need not know of a branch before it is prepared."""
    decides = False
    """It cannot prepare: the commit of its branch decides the transaction, which has nothing else but messages."""
    has_details = False
    """Its branches have `details`, which are known once they have begun."""

    @abstractmethod
    async def open(self, coordinator: str) -> None:
        """Before the first branch: see whether the resource can do what is asked of it, prepare what is needed there, and remember the
        coordinator's id in it. BadRequest says in a sentence what is missing and how to mend it, or that another coordinator works here."""

    @abstractmethod
    async def begin(self, branch: BranchId, *, timeout: float) -> Work:
        """A local transaction for this branch. No lock in it is waited for longer than `timeout` seconds."""

    @abstractmethod
    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> Finished:
        """Carry out the coordinator's decision. A rollback also makes a `prepare` that comes later fail. Unavailable while the
        resource cannot be reached, or cannot finish this branch yet: repeat it later."""

    @abstractmethod
    async def prepared(self) -> list[BranchId]:
        """The branches that wait here for a decision, of whatever coordinator."""

    @abstractmethod
    async def close(self) -> None: ...


class DecidingResource(ResourceManager):
    """A database whose local commit can decide a transaction."""

    settles = False
    """Whether this process is asked what became of its transactions."""
    identity = ""
    """Once it is open: its name, a colon, and what tells it apart from other databases of that name, such as the files of SQLite on two
    machines. Only the right one may be asked what became of a transaction."""

    @abstractmethod
    async def settle(self, branch: BranchId) -> bool:
        """Whether the branch has committed. If not, it never will from now on."""


class Operation(Enum):
    """What an action does in its database."""

    TRY = "try"
    CONFIRM = "confirm"
    CANCEL = "cancel"


class LocalResource(ABC):
    """A database in which actions run, each in one local transaction that commits at once."""

    @abstractmethod
    async def run(self, branch: BranchId, operation: Operation, work: Callable[[Any], Awaitable[T]]) -> T | None:
        """Do `work`, which gets a session, once: a row beside its effect says that it was done. None if it was done before, and for a
        CANCEL whose TRY was never done. That TRY, if it comes later, is Refused. An error of `work` leaves nothing behind."""


class UndoingResource(ABC):
    """A database whose transactions commit at once, and keep what undoes them."""

    @abstractmethod
    async def undo(self, branch: BranchId) -> str:
        """Take a local transaction back, and make it fail if it commits later. Empty; or what could not be taken back, and why: others have
        changed it since. An error means: again, later."""

    @abstractmethod
    async def forget(self, branch: BranchId) -> None:
        """It will never be undone."""


def check_name(name: str, what: str, length_max: int = 32) -> str:
    """BadRequest for a name that could not stand in a branch's id."""
    if not re.fullmatch(rf"[A-Za-z][A-Za-z0-9_]{{0,{length_max - 1}}}", name):
        raise BadRequest(f"{what}: a name is 1 to {length_max} letters, digits and '_', and begins with a letter, not {name!r:.80}")
    return name


def name_of_group(group: str) -> str:
    """Under which the coordinator's log knows a group of the cluster whose keys take part. Databases have no dot in their names."""
    fits = re.fullmatch(r"[A-Za-z0-9_]{1,40}", group)
    return f"keys.{group if fits else blake2b(group.encode(), digest_size=16).hexdigest() + '.'}"
