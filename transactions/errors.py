"""What can go wrong with a transaction as a whole. All are QuorateErrors, beside those of the client."""

from enum import Enum

from quorate.errors import BadRequest, QuorateError, Uncertain
from quorate.errors import Refused as Refused


class Outcome(Enum):
    """Of a transaction."""

    UNDECIDED = "undecided"
    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"
    ROLLING_BACK = "rolling back"
    """The decision is to roll back, but some changes are still visible. They are undone in the background, after which
    `Coordinator.outcome` returns ROLLED_BACK or MIXED."""
    MIXED = "mixed"
    """Decided, but a participant did otherwise, or nothing proves what it did. `quorate transactions show` tells which."""


class RolledBack(Refused):
    """A participant refused, or the time was over: all of the transaction was rolled back."""


class RollingBack(RolledBack):
    """The transaction will not commit, but some of its changes are not undone yet. `await tx.outcome(error.gid)` reports the result."""

    definite = False

    @property
    def gid(self) -> str:
        return str(self.details.get("gid", ""))


class Closed(Refused):
    """The transaction has been decided: it takes no further work. Nothing of it was done."""


class NotJoined(Refused):
    """A service that was called did not take part in the transaction, which was rolled back."""


class NoTransaction(BadRequest):
    """This works only inside `async with tx.begin()`. Nothing was done."""


class InDoubt(Uncertain):
    """The coordinator could not be reached when the transaction was decided. Ask `await tx.outcome(error.gid)`."""

    @property
    def gid(self) -> str:
        return str(self.details.get("gid", ""))


class Mixed(QuorateError):
    """The transaction was decided, but a participant did otherwise by itself. An operator has to look at it."""

    definite = False
