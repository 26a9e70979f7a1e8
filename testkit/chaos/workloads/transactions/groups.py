"""Accounts and lists that are stored as keys in one of the cluster's replication groups."""

import asyncio
from collections.abc import Collection

from quorate.cluster.client import Client
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.results import KeyLocked
from quorate.testkit.chaos.workloads.leftovers import run_prefix
from quorate.testkit.chaos.workloads.transactions.accounts import OPENING_BALANCE, Accounts, Ledger, Overdrawn, account_names
from quorate.transactions.application.core.keys import GroupKeys, Keys
from quorate.transactions.model.resources import BranchId

WRITE_S = 2.0
"""The timeout of a non-transactional write to an account."""
LOCK_PROBE_ATTEMPTS, LOCK_PROBE_INTERVAL_S = 10, 0.2
"""How often and at what interval a write is attempted to find out whether an account is locked. The account counts as locked if a lock
causes every attempt to be rejected.
"""


def place_prefix(run_id: str, place: str) -> str:
    """Returns the prefix of one participant's keys. Several participants can share a group."""
    return f"{run_prefix(run_id)}{place}/"


def account_key(prefix: str, account: str) -> str:
    return f"{prefix}account/{account}"


def receipt_key(prefix: str, transfer: int) -> str:
    return f"{prefix}receipt/{transfer:012}"


class GroupAccounts(Accounts):
    def __init__(self, keys: Keys, prefix: str) -> None:
        self._keys = keys
        self._prefix = prefix

    async def add(self, account: str, amount: int, transfer: int) -> None:
        key = account_key(self._prefix, account)
        item = await self._keys.get(key)
        assert item is not None, key
        balance = int(item.value) + amount
        if balance < 0:
            raise Overdrawn(f"cannot withdraw {-amount} from account {account}: insufficient funds")
        await self._keys.put(key, str(balance))
        await self._keys.put(receipt_key(self._prefix, transfer), "")

    async def balances(self) -> dict[str, int]:
        prefix = account_key(self._prefix, "")
        found = await self._keys.range(prefix=prefix)
        return {item.key.decode().removeprefix(prefix): int(item.value) for item in found.items}


class GroupLists:
    """Accesses lists of numbers inside a global transaction."""

    def __init__(self, keys: Keys, prefix: str) -> None:
        self._keys = keys
        self._prefix = prefix

    async def take_step(self, name: str, number: int | None) -> list[int]:
        """Reads a list and then appends the given number to it, unless the number is None. Returns the contents that were read."""
        key = f"{self._prefix}list/{name}"
        item = await self._keys.get(key)
        text = item.text if item is not None else ""
        if number is not None:
            await self._keys.put(key, f"{text} {number}")
        return [int(each) for each in text.split()]


class GroupLedger(Ledger):
    def __init__(self, name: str, client: Client, prefix: str) -> None:
        """Creates a ledger in the replication group that `client` addresses."""
        self.name = name
        self._client = client
        self._prefix = prefix

    async def open(self) -> None:
        for account in account_names(self.name):
            await self._client.put(account_key(self._prefix, account), str(OPENING_BALANCE))

    async def balances(self) -> dict[str, int]:
        prefix = account_key(self._prefix, "")
        found = await self._client.range(prefix=prefix)
        return {item.key.decode().removeprefix(prefix): int(item.value) for item in found.items}

    async def receipts(self) -> set[int]:
        prefix = f"{self._prefix}receipt/"
        return {int(item.key.decode().removeprefix(prefix)) async for item in self._client.scan(prefix=prefix)}

    async def forget(self, receipts: Collection[int]) -> None:
        if receipts:
            await self._client.delete_range(receipt_key(self._prefix, min(receipts)), receipt_key(self._prefix, max(receipts) + 1))

    async def prepared(self, coordinator: str) -> list[BranchId]:
        branches = await GroupKeys(self._client.group_name, lambda: self._client).prepared()
        return [branch for branch in branches if branch.coordinator == coordinator]

    async def locked(self) -> str:
        for account, balance in (await self.balances()).items():
            if reason := await self._lock_on(account, str(balance)):
                return f"{account}: {reason}"
        return ""

    async def _lock_on(self, account: str, balance: str) -> str:
        """Returns a description of the lock on an account, or an empty string if the account is not locked.

        The lock is detected by trying to write the account's current balance back. The write is a compare-and-swap, because a put that
        timed out could still be applied later and undo a transfer.
        """
        swap = commands.encode(commands.compare_and_swap(account_key(self._prefix, account), balance, balance))
        for _ in range(LOCK_PROBE_ATTEMPTS):
            refusal = decoding.error_of(await self._client.propose(swap, timeout=WRITE_S))
            if not isinstance(refusal, KeyLocked):
                return ""
            await asyncio.sleep(LOCK_PROBE_INTERVAL_S)
        assert refusal is not None
        return refusal.message

    async def close(self) -> None:
        """Does nothing, because the workload owns the client and closes it."""
