"""The accounts of one database or group: as a transaction sees them, and as the audit does when all is quiet.

The rule: beside every change of a balance stands a receipt with the number of the transfer, in the same branch. So it can be told later
where a transfer has taken effect.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Collection
from typing import NamedTuple

from quorate.errors import Refused

ACCOUNT_COUNT = 8
"""In each place: few enough that transfers meet, and enough that most do not."""
OPENING_BALANCE = 1_000


class Overdrawn(Refused):
    """The account has not enough money."""


class Bank(NamedTuple):
    """Where the accounts are; given to every application."""

    endpoints: list[str]
    databases: dict[str, str]
    """Addresses by name. They hold passwords: they never stand on a command line."""
    groups: list[str]
    prefix: str
    """Of all keys."""

    def to_json(self) -> str:
        return json.dumps(self._asdict())

    @classmethod
    def from_json(cls, line: str | bytes) -> "Bank":
        return cls(**json.loads(line))


def account_names(place: str) -> list[str]:
    return [f"{place}.{number}" for number in range(ACCOUNT_COUNT)]


class Accounts(ABC):
    """Used inside `async with tx.begin()`."""

    @abstractmethod
    async def add(self, account: str, amount: int, transfer: int) -> None:
        """Overdrawn if less than nothing would be left."""

    @abstractmethod
    async def balances(self) -> dict[str, int]:
        """Of all accounts; nobody changes them before the transaction has ended."""


class Books(ABC):
    """Used outside of any transaction, while no application works."""

    name: str

    @abstractmethod
    async def open(self) -> None:
        """Every account with its opening balance."""

    @abstractmethod
    async def balances(self) -> dict[str, int]: ...

    @abstractmethod
    async def receipts(self) -> set[int]:
        """The transfers that have taken effect here since the last `forget`."""

    @abstractmethod
    async def forget(self, receipts: Collection[int]) -> None: ...

    @abstractmethod
    async def prepared(self, coordinator: str) -> list[str]:
        """The branches that wait for that coordinator's decision."""

    @abstractmethod
    async def locked(self) -> str:
        """Describe a lock that blocks writes to an account, or return an empty string. Raises QuorateError if the check gets no answer."""

    @abstractmethod
    async def close(self) -> None: ...
