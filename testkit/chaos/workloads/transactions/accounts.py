"""The interfaces to the accounts in one database or replication group: `Accounts` for transactions and `Ledger` for the audit.

Every balance change also writes a receipt, which is a record of the transfer's ID, in the same transaction branch. The audit later uses the
receipts to determine where a transfer took effect.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import Literal, NamedTuple

from quorate.errors import Refused
from quorate.transactions.model.resources import BranchId

ACCOUNT_COUNT = 8
"""The number of accounts per participant. With this many accounts, some transfers conflict, but most do not."""
OPENING_BALANCE = 1_000

CommitMode = Literal["2pc", "3pc", "tcc"]


class Overdrawn(Refused):
    """The account has insufficient funds."""


class BankConfig(NamedTuple):
    """The configuration that tells every application process where the accounts are stored."""

    endpoints: list[str]
    databases: dict[str, str]
    """The database URLs by name. They contain passwords, so they are never passed on a command line."""
    groups: dict[str, str]
    """The replication group that stores each participant that consists of keys, by the participant's name."""
    run_id: str
    mode: CommitMode

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def from_json(cls, line: str | bytes) -> BankConfig:
        return cls(**json.loads(line))


def account_names(place: str) -> list[str]:
    return [f"{place}.{number}" for number in range(ACCOUNT_COUNT)]


class Accounts(ABC):
    """Accesses the accounts of one participant inside a global transaction."""

    @abstractmethod
    async def add(self, account: str, amount: int, transfer: int) -> None:
        """Changes a balance and writes a receipt. Raises Overdrawn if the balance would become negative."""

    @abstractmethod
    async def balances(self) -> dict[str, int]:
        """Returns the balances of all accounts and locks them until the transaction ends."""


class Ledger(ABC):
    """Inspects the accounts of one participant outside any transaction, while the applications are idle."""

    name: str

    @abstractmethod
    async def open(self) -> None:
        """Creates every account with its opening balance."""

    @abstractmethod
    async def balances(self) -> dict[str, int]: ...

    @abstractmethod
    async def receipts(self) -> set[int]:
        """Returns the IDs of the transfers that have taken effect in this participant since the `forget` method was last called."""

    @abstractmethod
    async def forget(self, receipts: Collection[int]) -> None: ...

    @abstractmethod
    async def prepared(self, coordinator: str) -> list[BranchId]:
        """Returns the prepared branches that are waiting for a decision from the given coordinator."""

    @abstractmethod
    async def locked(self) -> str:
        """Returns a description of a lock or a reservation on an account, or an empty string if no account is locked.

        Raises QuorateError if the participant does not respond.
        """

    @abstractmethod
    async def close(self) -> None: ...
