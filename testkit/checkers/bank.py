"""Checks the bank workload: transfers between accounts whose total balance must never change.

| function | argument | result |
|---|---|---|
| transfer | (from, to, amount) | ignored; a transfer rejected for insufficient funds counts as failed |
| read | None | ((account, balance), ...) for all accounts |

The history's metadata (`History.facts`) can have two entries. `initial` holds the opening balances as ((account, balance), ...). If
`initial` is absent, the accounts and their total are taken from the first completed read. `negative_balances` is true if overdrafts are
allowed.

First, each read must show the same accounts, the same total and no negative balance. If a total is wrong, the checker looks for
half-visible transfers, where the read saw the debit but not the credit, or the reverse. If all reads pass, there must also be an order of
transfers and reads that respects real time and produces every balance that was read. The `bank_order` module searches for that order. If
the opening balances are not given, the slower `linearizability` checker is used.

The workload is from Jepsen (Kingsbury 2013). The order is a linearization as defined by Herlihy and Wing.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations

from quorate.testkit.checkers.bank_order import OrderSearch, Read, Transfer
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome
from quorate.testkit.checkers.linearizability import check_linearizable
from quorate.testkit.checkers.models.model import Key, Model, Step, with_outcome
from quorate.testkit.checkers.verdict import FINDINGS_MAX, Budget, BudgetMeter, Finding, OutOfBudget, Validity, Verdict, limit_findings

MODEL = "bank"
TRANSFERS_LISTED_MAX = 12
"""The maximum number of transfers that are listed in the finding for an unexplained read."""
CANDIDATES_MAX = 24
"""The maximum number of transfers that are examined to explain an incorrect read. The checker tests whether the read saw the debit without
the credit, or the reverse, for one or two of these transfers. At this limit, there are about 300 pairs and a few thousand sums to try.
"""

Account = Hashable
Vector = tuple[int, ...]


def check_bank(history: History, budget: Budget) -> Verdict:
    """Checks a bank history. Raises BadHistory if an operation is malformed."""
    meter = BudgetMeter(budget)
    bank = BankModel(history)
    findings = limit_findings(_ReadChecker(history, bank).findings())
    facts: dict[str, int | float | str] = {
        "transfers": sum(operation.function == "transfer" for operation in history.operations),
        "reads": len(bank.reads),
        "accounts": len(bank.accounts),
    }
    if findings:
        names = ", ".join(dict.fromkeys(finding.name for finding in findings))
        return Verdict(MODEL, Validity.INVALID, f"The accounts do not add up: {names}.", findings, facts | {"seconds": meter.seconds})
    held = "Every read shows the correct accounts and total, with no forbidden overdraft"
    if not bank.is_known:
        ordered = check_linearizable(history, bank, replace(budget, seconds=budget.seconds - meter.seconds))
        return replace(ordered, reason=f"{held}. {ordered.reason}", facts=facts | ordered.facts | {"seconds": meter.seconds})
    answer, reason, finding = _search_order(history, bank, meter)
    return Verdict(MODEL, answer, f"{held}{reason}.", finding, facts | {"seconds": meter.seconds})


def _search_order(history: History, bank: BankModel, meter: BudgetMeter) -> tuple[Validity, str, tuple[Finding, ...]]:
    """Searches for a valid order of transfers and reads. Returns a triple: the validity, a clause that completes the verdict's reason, and
    the findings.
    """
    moving = [operation for operation in history.operations if operation.function == "transfer" and operation.outcome is not Outcome.FAILED]
    transfers = [Transfer(operation, bank.change(operation)) for operation in moving]
    reads = [Read(operation, bank.vector(balances(operation))) for operation in bank.reads]
    search = OrderSearch(bank.vector(bank.initial_balances), transfers, reads, meter)
    try:
        if search.run():
            return Validity.VALID, ", and one order of operations explains every balance", ()
    except OutOfBudget as error:
        return Validity.UNKNOWN, f", but the search for an order of operations was inconclusive: {error}", ()
    return Validity.INVALID, ", but no order explains every balance", (_no_order_finding(bank, search),)


def _no_order_finding(bank: BankModel, search: OrderSearch) -> Finding:
    """Returns a finding for the first read that cannot be explained by any set of transfers. This is the read that would come next after
    the longest valid order.
    """
    read = search.next_reads(search.stuck)[0]
    last = search.stuck.last
    differs = ", ".join(
        f"{account!r} by {after - before:+d}"
        for account, after, before in zip(bank.accounts, read.balances, search.stuck.balances)
        if after != before
    )
    choice = search.transfers_at(search.pending_transfers(search.stuck, read.returned))
    since = f"the previous read by process {last.operation.process}" if last else "the opening balances"
    message = f"process {read.operation.process} read balances that no subset of the {len(choice)} candidate transfers explains"
    message += (
        f": compared with {since}, the read differs in {differs}."
        if differs
        else f": the read matches {since}, but there were transfers in between."
    )
    before = (last.operation,) if last else ()
    involved = (*before, *choice[-TRANSFERS_LISTED_MAX:], read.operation)
    return Finding("not linearizable", message, operations=involved, omitted=max(0, len(choice) - TRANSFERS_LISTED_MAX))


class BankModel(Model):
    """The sequential model of a bank.

    A state is a pair. The first item is True if the balances are known. The second item holds the balance of each account or, while the
    balances are unknown, the net change of each account.
    """

    name = MODEL
    summary = "a bank: transfers between accounts and reads of all accounts"
    functions: Mapping[str, str] = {"transfer": "(from, to, amount) -> anything", "read": "no argument -> ((account, balance), ...)"}

    def __init__(self, history: History) -> None:
        self._source = history.source
        for operation in history.operations:
            self._check(operation)
        self.reads = [operation for operation in history.operations if operation.function == "read" and operation.outcome is Outcome.OK]
        given = history.facts.get("initial")
        self.first_read = min(self.reads, key=lambda read: read.returned or 0, default=None)
        self.is_known = given is not None
        if given is not None:
            self.initial_balances = self._balances(given, 1)
        else:
            self.initial_balances = balances(self.first_read) if self.first_read else {}
        moved = {
            account: None
            for operation in history.operations
            if operation.function == "transfer"
            for account in transfer_argument(operation)[:2]
        }
        self.accounts: tuple[Account, ...] = tuple(dict.fromkeys((*self.initial_balances, *moved)))
        self._index = {account: index for index, account in enumerate(self.accounts)}
        self.may_be_negative = history.flag("negative_balances")

    def check(self, operation: Operation) -> None:
        """Does nothing, because the constructor has already validated all operations."""

    def is_read(self, operation: Operation) -> bool:
        return operation.function == "read" and self.is_known

    def partition(self, operations: Sequence[Operation]) -> Iterable[tuple[Key, Sequence[Operation]]]:
        return [(None, operations)]

    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        return self.is_known, self.vector(self.initial_balances) if self.is_known else (0,) * len(self.accounts)

    def step(self, state: Hashable, operation: Operation) -> Step:
        is_known, now = _parts(state)
        if operation.function == "transfer":
            after = tuple(balance + change for balance, change in zip(now, self.change(operation)))
            return True, (is_known, after)
        if operation.outcome is not Outcome.OK:
            return True, state
        seen = self.vector(balances(operation))
        return not is_known or seen == now, (True, seen)

    def describe_state(self, state: Hashable) -> str:
        is_known, now = _parts(state)
        listed = ", ".join(f"{account!r}: {balance}" for account, balance in zip(self.accounts, now))
        return f"holds {listed}" if is_known else f"has changed by {listed}"

    def describe_operation(self, operation: Operation) -> str:
        if operation.function == "read":
            return with_outcome(operation, f"read {dict(balances(operation))!r}" if operation.outcome is Outcome.OK else "read")
        return with_outcome(operation, "moved {2} from {0!r} to {1!r}".format(*transfer_argument(operation)))

    def vector(self, of: Mapping[Account, int]) -> Vector:
        return tuple(of.get(account, 0) for account in self.accounts)

    def change(self, transfer: Operation, debit: bool = True, credit: bool = True) -> Vector:
        source, target, amount = transfer_argument(transfer)
        change = [0] * len(self.accounts)
        change[self._index[source]] -= amount if debit else 0
        change[self._index[target]] += amount if credit else 0
        return tuple(change)

    # Validation

    def _check(self, operation: Operation) -> None:
        argument = operation.argument
        if operation.function == "transfer":
            if not (isinstance(argument, tuple) and len(argument) == 3 and type(argument[2]) is int):
                raise self._bad(operation.line, f"the argument of `transfer` must be (from, to, amount), got {argument!r}")
            if argument[2] < 0:
                raise self._bad(
                    operation.line, f"the amount of a transfer must be at least 0, got {argument[2]}; swap the two accounts instead"
                )
        elif operation.function != "read":
            known = "; ".join(f"{name} ({words})" for name, words in self.functions.items())
            raise self._bad(operation.line, f"the bank model has no function {operation.function!r}; its functions are {known}")
        elif operation.outcome is Outcome.OK:
            self._balances(operation.result, operation.returned_line or operation.line)

    def _balances(self, value: object, line: int) -> dict[Account, int]:
        pairs = value if isinstance(value, tuple) else (None,)
        for pair in pairs:
            if not (isinstance(pair, tuple) and len(pair) == 2 and type(pair[1]) is int):
                raise self._bad(line, f"balances must be ((account, balance), ...), got {value!r}")
        found = dict(pairs)
        if len(found) < len(pairs):
            raise self._bad(line, f"an account appears twice in the balances {value!r:.200}; list each account once")
        return found

    def _bad(self, line: int, problem: str) -> BadHistory:
        return BadHistory(self._source, line, problem)


class _ReadChecker:
    """Finds the anomalies that are visible in a single read."""

    def __init__(self, history: History, bank: BankModel) -> None:
        self._bank = bank
        self._transfers = [
            operation for operation in history.operations if operation.function == "transfer" and operation.outcome is not Outcome.FAILED
        ]
        self._total = sum(bank.initial_balances.values())
        self._searches = 0
        self._initially = "initially" if bank.is_known else "in the first read"

    def findings(self) -> Iterator[Finding]:
        bank = self._bank
        for read in bank.reads:
            seen = balances(read)
            where = f"process {read.process} read"
            gone = [account for account in bank.initial_balances if account not in seen]
            new = [account for account in seen if account not in bank.initial_balances]
            if gone:
                yield Finding(
                    "account disappeared",
                    f"{where} balances without {_describe_accounts(gone)} present {self._initially}.",
                    operations=(read,),
                )
            if new:
                yield Finding("account appeared", f"{where} {_describe_accounts(new)} not present {self._initially}.", operations=(read,))
            total = sum(seen.values())
            if not gone and not new and total != self._total:
                yield self._wrong_total(read, total)
            negative = [account for account, balance in seen.items() if balance < 0]
            if negative and not bank.may_be_negative:
                owed = ", ".join(f"{account!r} at {seen[account]}" for account in negative[:5])
                yield Finding("negative balance", f"{where} {owed}, but no account may be overdrawn.", operations=(read,))

    def _wrong_total(self, read: Operation, total: int) -> Finding:
        what = f"process {read.process} read a total of {total}, but it was {self._total} {self._initially} ({total - self._total:+d})"
        self._searches += 1
        if self._searches > FINDINGS_MAX:
            return Finding("wrong total", f"{what}.", operations=(read,))
        base = self._base(read)
        certain, optional = self._certain(read, base), self._optional(read, base)
        if base is not None or self._bank.is_known:
            halves = self._halves(read, base, certain, optional)
            if halves:
                parts = "; ".join(self._half(transfer, side) for transfer, side in halves)
                operations = (read, *(transfer for transfer, _ in halves))
                return Finding("wrong total", f"{what}. The read appears to have seen only half of {parts}.", operations=operations)
        fitting = [transfer for transfer in optional if transfer_argument(transfer)[2] == abs(total - self._total)][-3:]
        also = ", and the difference equals the amount of a concurrent transfer" if fitting else ""
        return Finding("wrong total", f"{what}{also}.", operations=(read, *fitting))

    def _half(self, transfer: Operation, side: str) -> str:
        source, target, amount = transfer_argument(transfer)
        seen, missed = (
            (f"the debit from {source!r}", f"the credit to {target!r}")
            if side == "debit"
            else (f"the credit to {target!r}", f"the debit from {source!r}")
        )
        return f"process {transfer.process}'s transfer of {amount} from {source!r} to {target!r}: {seen}, but not {missed}"

    def _halves(
        self, read: Operation, base: Operation | None, certain: list[Operation], optional: list[Operation]
    ) -> list[tuple[Operation, str]]:
        """Finds half-visible transfers, where a read saw the debit but not the credit, or the reverse.

        Returns the smallest set of such transfers (at most two) that explains the read. Each transfer is paired with the half that the read
        saw, "debit" or "credit". The explanation can also assume that up to two concurrent transfers were fully visible.
        """
        bank = self._bank
        left = _minus(bank.vector(balances(read)), bank.vector(bank.initial_balances if base is None else balances(base)))
        for transfer in certain:
            left = _minus(left, bank.change(transfer))

        def nearest(transfers: list[Operation]) -> list[Operation]:
            return sorted(transfers, key=lambda transfer: abs(transfer.called - read.called))[:CANDIDATES_MAX]

        near, late = nearest(optional), nearest(certain)
        whole = self._sums(near)
        none = (0,) * len(left)
        sides = [(transfer, "debit", bank.change(transfer, credit=False)) for transfer in near]
        sides += [(transfer, "credit", bank.change(transfer, debit=False)) for transfer in near]
        # A transfer that the read must show is already part of the expected balances, so its missing half is subtracted.
        sides += [(transfer, "debit", _minus(none, bank.change(transfer, debit=False))) for transfer in late]
        sides += [(transfer, "credit", _minus(none, bank.change(transfer, credit=False))) for transfer in late]
        for count in (1, 2):
            fitting: list[tuple[int, list[tuple[Operation, str]]]] = []
            for halves in combinations(sides, count):
                rest = left
                for _, _, change in halves:
                    rest = _minus(rest, change)
                used = {transfer.called for transfer, _, _ in halves}
                if len(used) == count and rest in whole and not whole[rest] & used:
                    fitting.append((len(whole[rest]), [(transfer, side) for transfer, side, _ in halves]))
            if fitting:
                return min(fitting, key=lambda one: one[0])[1]
        return []

    def _sums(self, transfers: list[Operation]) -> dict[Vector, frozenset[int]]:
        """Computes the net balance change of every set of at most two transfers. Returns a mapping from each net change to the invocation
        positions of the transfers that produce it.
        """
        sums: dict[Vector, frozenset[int]] = {}
        for count in (0, 1, 2):
            for chosen in combinations(transfers, count):
                total: Vector = (0,) * len(self._bank.accounts)
                for transfer in chosen:
                    total = _plus(total, self._bank.change(transfer))
                sums.setdefault(total, frozenset(transfer.called for transfer in chosen))
        return sums

    def _base(self, read: Operation) -> Operation | None:
        """Returns the baseline for the given read. The baseline is the last read that had the correct total and returned before the given
        read was invoked.
        """
        bank = self._bank
        earlier = [
            other
            for other in bank.reads
            if (other.returned or 0) < read.called
            and sum(balances(other).values()) == self._total
            and balances(other).keys() == bank.initial_balances.keys()
        ]
        return max(earlier, key=lambda other: other.called, default=None)

    def _certain(self, read: Operation, base: Operation | None) -> list[Operation]:
        """Returns the transfers that must be visible to the given read but cannot have been visible to the earlier baseline
        read (`base`).
        """
        begin = -1 if base is None else base.returned or 0
        return [
            transfer
            for transfer in self._transfers
            if transfer.called > begin and transfer.returned is not None and transfer.returned < read.called
        ]

    def _optional(self, read: Operation, base: Operation | None) -> list[Operation]:
        """Returns the transfers that might have become visible between the baseline read (`base`) and the given read. Transfers that
        definitely became visible in that interval are excluded.
        """
        begin = -1 if base is None else base.called
        certain = set(map(id, self._certain(read, base)))
        return [
            transfer
            for transfer in self._transfers
            if transfer.called < (read.returned or 0)
            and (transfer.returned is None or transfer.returned > begin)
            and id(transfer) not in certain
        ]


def _parts(state: Hashable) -> tuple[bool, Vector]:
    assert isinstance(state, tuple), state
    return state


def transfer_argument(transfer: Operation) -> tuple[Account, Account, int]:
    """Returns (from, to, amount). `BankModel` has already validated the argument."""
    argument: tuple[Account, Account, int] = transfer.argument  # type: ignore[assignment]
    return argument


def balances(read: Operation) -> dict[Account, int]:
    return dict(read.result)  # type: ignore[call-overload, no-any-return]


def _plus(one: Vector, other: Vector) -> Vector:
    return tuple(a + b for a, b in zip(one, other))


def _minus(one: Vector, other: Vector) -> Vector:
    return tuple(a - b for a, b in zip(one, other))


def _describe_accounts(accounts: list[Account]) -> str:
    more = f" and {len(accounts) - 5} more" if len(accounts) > 5 else ""
    names = ", ".join(map(repr, accounts[:5])) + more
    return f"account {names}, which was" if len(accounts) == 1 else f"accounts {names}, which were"
