"""The participants of `--demo`: two accounts, each of which is one key in the cluster.

Invariant: a run uses only the keys under `PREFIX` and its transaction's id. Each key records the last phase that was applied to it, so a
phase takes effect once, and a cancel without a try changes no balance.
"""

import json
from functools import partial
from typing import NamedTuple

from quorate.cli.transactions.run.participant import Participant
from quorate.cli.transactions.run.plan import DEMO_TRANSFER, Mode, Plan
from quorate.cli.transactions.run.timeline import CHECK, Timeline
from quorate.cluster.client import Client
from quorate.cluster.kv_api.results import KeyValue
from quorate.errors import Refused, Unavailable
from quorate.transactions import Coordinator, Keys, Transaction, detached

PREFIX = "quorate-demo/"


class Account(NamedTuple):
    balance: int = 100
    pending: int = 0
    """The change that TCC has reserved and not yet confirmed."""
    phase: str = "open"

    @classmethod
    def of(cls, item: KeyValue | None) -> Account:
        if item is None:
            raise Refused("the account's key has been deleted")
        return cls(**json.loads(item.value))

    def encoded(self) -> str:
        return json.dumps(self._asdict())

    def __str__(self) -> str:
        return f"balance {self.balance}" + (f", pending {self.pending:+}" if self.pending else "")

    def after(self, phase: str, amount: int) -> Account:
        match self.phase, phase:
            case "open", "try":
                return Account(self.balance, amount, phase)
            case ("open", "apply") | ("try", "confirm"):
                return Account(self.balance + amount, 0, phase)
            case "apply", "cancel":
                return Account(self.balance - amount, 0, phase)
            case "open" | "try", "cancel":
                return Account(self.balance, 0, phase)
        return self


class Demo:
    """Creates, shows and removes the accounts of one transaction."""

    def __init__(self, plan: Plan, timeline: Timeline, coordinator: Coordinator, client: Client) -> None:
        self._timeline = timeline
        self._client = client
        keys = coordinator.keys(plan.group)
        self.participants = [AccountParticipant(name, plan, timeline, keys) for name in DEMO_TRANSFER]

    async def create(self) -> None:
        with detached():  # The accounts must survive a rollback, so that their balances can be shown.
            for name in DEMO_TRANSFER:
                await self._client.put(_key(self._timeline.gid, name), Account().encoded())

    async def show(self, phase: str) -> None:
        for name in DEMO_TRANSFER:
            if (item := await self._client.get(_key(self._timeline.gid, name))) is not None:
                account = Account.of(item)
                self._timeline.line(phase, name, str(account), balance=account.balance, pending=account.pending)

    async def remove(self) -> None:
        await self._client.delete_prefix(_key(self._timeline.gid, ""))


class AccountParticipant(Participant):
    """In two-phase and three-phase commit, an account joins as a service would, so that each has its own branch in the same group."""

    def __init__(self, name: str, plan: Plan, timeline: Timeline, keys: Keys) -> None:
        super().__init__(name, plan, timeline)
        self._keys = keys
        self._amount = DEMO_TRANSFER[name]

    def declare(self, coordinator: Coordinator, client: Client) -> None:
        self._coordinator, self._client = coordinator, client
        if not self._plan.mode.prepares:
            is_tcc = self._plan.mode is Mode.TCC
            do, confirm, cancel = (partial(self._advance, phase) for phase in ("try" if is_tcc else "apply", "confirm", "cancel"))
            self._step = self._declare_step(coordinator, do, confirm=confirm if is_tcc else None, cancel=cancel)

    async def check(self) -> None:
        await self._timeline.step(CHECK, self.name, self._can_commit())

    async def work(self, transaction: Transaction) -> None:
        await (self._timeline.vote(self.name, self._prepare(transaction)) if self._plan.mode.prepares else self._step(transaction.gid))

    async def _can_commit(self) -> str:
        self._refuse_if_asked()
        account = Account.of(await self._client.get(_key(self._timeline.gid, self.name)))
        if account.balance + self._amount < 0:
            raise Refused(f"{account} is too low")
        return f"{account} allows {self._amount:+}, nothing is locked"

    async def _prepare(self, transaction: Transaction) -> str:
        self._refuse_if_asked()
        key = _key(transaction.gid, self.name)
        async with self._coordinator.join(await transaction.invite()) as joined:
            account = Account.of(await self._keys.get(key)).after("apply", self._amount)
            await self._keys.put(key, account.encoded())
            vote = await joined.vote()
        self._count_vote(transaction, vote)
        return f"{account} is prepared, the account is locked"

    async def _advance(self, phase: str, gid: str) -> str:
        key = _key(gid, self.name)
        if (item := await self._client.get(key)) is None and phase in ("confirm", "cancel"):
            return ""  # These phases must not fail permanently.
        before = Account.of(item)
        after = before.after(phase, self._amount)
        if not await self._client.compare_and_swap(key, expected=item and item.mod_revision, value=after.encoded()):
            raise Unavailable(f"another process changed {key} at the same time")
        return str(after)


def _key(gid: str, name: str) -> str:
    return f"{PREFIX}{gid}/{name}"
