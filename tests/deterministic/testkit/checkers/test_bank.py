"""The bank checker: totals, signs, accounts, partial transfers, and the order of transfers and reads."""

from collections import Counter
from itertools import permutations, product
from random import Random

import pytest

from quorate.testkit.checkers import checks
from quorate.testkit.checkers.bank import check_bank
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome
from quorate.testkit.checkers.verdict import FINDINGS_MAX, Budget, Validity, Verdict

OK, FAILED, UNKNOWN = Outcome.OK, Outcome.FAILED, Outcome.UNKNOWN
OPENING = (("a", 10), ("b", 10), ("c", 10))


def transfer(process: int, source: str, target: str, amount: int, called: int, returned: int, outcome: Outcome = OK) -> Operation:
    known = None if outcome is UNKNOWN else returned
    return Operation(process, "transfer", None, (source, target, amount), None, outcome, called, known, line=called + 1)


def read(process: int, a: int, b: int, c: int, called: int, returned: int) -> Operation:
    return Operation(process, "read", None, None, (("a", a), ("b", b), ("c", c)), OK, called, returned, line=called + 1)


def check(*operations: Operation, **facts: object) -> Verdict:
    ordered = tuple(sorted(operations, key=lambda operation: operation.called))
    return check_bank(History(ordered, {"initial": OPENING, **facts}), Budget())


def names(verdict: Verdict) -> list[str]:
    return [finding.name for finding in verdict.findings]


def test_a_read_that_saw_money_leave_and_not_arrive_names_the_transfer() -> None:
    moved, other = transfer(1, "a", "b", 4, 0, 5), transfer(2, "b", "c", 4, 1, 6)
    verdict = check(moved, other, read(3, 6, 10, 10, 2, 3))

    (finding,) = verdict.findings
    assert Validity.INVALID is verdict.answer
    assert "wrong total" == finding.name
    assert (
        "process 3 read a total of 26, but it was 30 initially (-4). "
        "The read appears to have seen only half of process 1's transfer of 4 from 'a' to 'b': "
        "the debit from 'a', but not the credit to 'b'."
    ) == finding.why
    assert moved in finding.operations and other not in finding.operations


def test_a_partial_transfer_is_found_among_complete_ones_even_after_acknowledgement() -> None:
    whole = (transfer(1, "a", "b", 3, 0, 1), transfer(2, "b", "c", 2, 2, 20))
    half = transfer(4, "c", "a", 5, 3, 4)
    (finding,) = check(*whole, half, read(3, 7, 11, 7, 6, 7)).findings

    assert "the debit from 'c', but not the credit to 'a'" in finding.why
    assert half in finding.operations


def test_two_partial_transfers_are_both_named() -> None:
    one, two = transfer(1, "a", "b", 4, 0, 9), transfer(2, "c", "b", 3, 1, 8)
    (finding,) = check(one, two, read(3, 6, 13, 10, 2, 3)).findings

    assert {one, two} < set(finding.operations)


def test_without_opening_balances_the_first_read_gives_them() -> None:
    half = transfer(1, "a", "b", 4, 2, 9)
    operations = (read(0, 5, 5, 5, 0, 1), half, read(3, 1, 5, 5, 3, 4))
    verdict = check_bank(History(operations), Budget())

    assert ["wrong total"] == names(verdict)
    assert "it was 15 in the first read" in verdict.findings[0].why and half in verdict.findings[0].operations


def test_a_total_that_no_transfer_explains_is_still_a_violation() -> None:
    verdict = check(read(3, 10, 10, 11, 2, 3), transfer(1, "a", "b", 1, 0, 9))

    assert "it was 30 initially (+1), and the difference equals the amount of a concurrent transfer." in verdict.findings[0].why
    assert check(read(3, 10, 10, 17, 2, 3)).findings[0].why.endswith("it was 30 initially (+7).")


def test_negative_balances_and_changing_account_sets_are_reported() -> None:
    owing = transfer(1, "a", "b", 12, 0, 1), read(2, -2, 22, 10, 2, 3)
    less = Operation(0, "read", None, None, (("a", 10), ("b", 10)), OK, 0, 1)
    more = Operation(0, "read", None, None, (*OPENING, ("d", 0)), OK, 0, 1)

    assert ["negative balance"] == names(check(*owing))
    assert Validity.VALID is check(*owing, negative_balances=True).answer
    assert ["account disappeared"] == names(check(less))
    assert "process 0 read balances without account 'c', which was present initially." == check(less).findings[0].why
    assert ["account appeared"] == names(check(more))
    assert "process 0 read account 'd', which was not present initially." == check(more).findings[0].why


def test_a_stale_read_with_the_correct_total_is_found_by_the_order_check() -> None:
    verdict = check(transfer(1, "a", "b", 4, 0, 1), read(2, 10, 10, 10, 2, 3))

    assert Validity.INVALID is verdict.answer
    assert "Every read shows the correct accounts and total, with no forbidden overdraft, but no order explains" in verdict.reason
    (finding,) = verdict.findings
    assert "not linearizable" == finding.name and 2 == len(finding.operations)
    assert finding.why.endswith("the read matches the opening balances, but there were transfers in between.")
    assert Validity.VALID is check(transfer(1, "a", "b", 4, 0, 2), read(2, 10, 10, 10, 1, 3)).answer


def test_unknown_transfers_may_be_visible_and_failed_ones_must_not_be() -> None:
    for seen in (read(2, 6, 14, 10, 2, 3), read(2, 10, 10, 10, 2, 3)):
        assert Validity.VALID is check(transfer(1, "a", "b", 4, 0, 1, UNKNOWN), seen).answer
    assert Validity.INVALID is check(transfer(1, "a", "b", 4, 0, 1, FAILED), read(2, 6, 14, 10, 2, 3)).answer


def test_findings_beyond_the_first_few_are_counted() -> None:
    verdict = check(*(read(0, 10, 10, 11, number * 2, number * 2 + 1) for number in range(FINDINGS_MAX + 7)))

    assert FINDINGS_MAX == len(verdict.findings)
    assert 7 == sum(finding.omitted for finding in verdict.findings)


def test_an_exhausted_budget_gives_unknown_and_reports_what_was_verified() -> None:
    many = [transfer(number, "a", "b", 1, number, 1_000 - number) for number in range(9)]
    operations = (*many, read(99, 8, 12, 10, 50, 60), read(99, 9, 11, 10, 70, 80))
    verdict = check_bank(History(operations, {"initial": OPENING}), Budget(seconds=-1))

    assert Validity.UNKNOWN is verdict.answer
    assert "the correct accounts and total, with no forbidden overdraft" in verdict.reason


def test_too_many_uncertain_transfers_give_unknown_and_not_invalid() -> None:
    pairs = ("a", "b"), ("b", "c"), ("c", "a"), ("b", "a")
    unknown = [transfer(number, *pairs[number % 4], 2, number, number, UNKNOWN) for number in range(40)]
    verdict = check(*unknown, read(99, 11, 9, 10, 50, 51))

    assert Validity.UNKNOWN is verdict.answer
    assert "40 concurrent or indeterminate transfers allow too many combinations" in verdict.reason
    assert Validity.VALID is check(*unknown, read(99, 12, 8, 10, 50, 51)).answer


@pytest.mark.parametrize(
    ("operation", "message"),
    [
        (Operation(0, "transfer", None, ("a", "b"), None, OK, 0, 1, line=5), "file:5: the argument of `transfer` must be"),
        (Operation(0, "transfer", None, ("a", "b", -1), None, OK, 0, 1, line=5), "file:5: the amount of a transfer must be at least 0"),
        (Operation(0, "deposit", None, ("a", 1), None, OK, 0, 1, line=5), "file:5: the bank model has no function 'deposit'"),
        (Operation(0, "read", None, None, (("a", "1"),), OK, 0, 1, line=5, returned_line=6), "file:6: balances must be"),
        (Operation(0, "read", None, None, (("a", 1), ("a", 2)), OK, 0, 1, line=5, returned_line=6), "file:6: an account appears twice"),
        (Operation(0, "read", None, None, None, OK, 0, 1, line=5), "file:5: balances must be"),
    ],
)
def test_a_malformed_history_is_refused_with_the_line_number(operation: Operation, message: str) -> None:
    with pytest.raises(BadHistory, match=message):
        checks.check(History((operation,), source="file"), "bank")


# Against an executor and an oracle


def random_history(random: Random, count: int, bent: bool) -> History:
    """Executes each operation atomically between call and return. With `bent`, one balance or one whole read is then changed."""
    accounts = dict(OPENING)
    spans = []
    position, running = 0, []
    while len(spans) < count or running:
        if len(spans) < count and (not running or random.random() < 0.5):
            spans.append([position, 0])
            running.append(spans[-1])
        else:
            running.pop(random.randrange(len(running)))[1] = position
        position += 1
    moments = sorted((random.uniform(*span), tuple(span), process) for process, span in enumerate(spans))
    done = []
    for _, (called, returned), process in moments:
        source, target = random.sample("abc", 2)
        amount = random.randint(1, 6)
        outcome = random.choice((OK, OK, OK, UNKNOWN))
        if random.random() < 0.5:
            done.append(read(process, accounts["a"], accounts["b"], accounts["c"], called, returned))
        elif accounts[source] < amount:
            done.append(transfer(process, source, target, amount, called, returned, FAILED))
        else:
            done.append(transfer(process, source, target, amount, called, returned, outcome))
            if outcome is OK or random.random() < 0.5:
                accounts[source] -= amount
                accounts[target] += amount
    reads = [index for index, operation in enumerate(done) if operation.function == "read"]
    if bent and reads:
        index = random.choice(reads)
        result = dict(done[random.choice(reads)].result)  # type: ignore[call-overload]
        if random.random() < 0.5:
            one, other = random.sample("abc", 2)
            result[one] += 2
            result[other] -= random.choice((1, 2, 2))
        done[index] = read(done[index].process, result["a"], result["b"], result["c"], done[index].called, done[index].returned or 0)
    initial_balances = {"initial": OPENING} if random.random() < 0.7 else {}
    return History(tuple(sorted(done, key=lambda operation: operation.called)), initial_balances)


def explains(order: tuple[Operation, ...], initial_balances: dict[str, int] | None) -> bool:
    """Executes the operations in order. If the opening balances are unknown, the first read determines them."""
    if initial_balances is None:
        shift = dict.fromkeys("abc", 0)
        for operation in order:
            if operation.function == "read":
                return explains(order, {account: balance - shift[account] for account, balance in operation.result})  # type: ignore[attr-defined]
            source, target, amount = operation.argument  # type: ignore[misc]
            shift[source] -= amount
            shift[target] += amount
        return True
    accounts = dict(initial_balances)
    for operation in order:
        if operation.function == "read":
            if dict(operation.result) != accounts or min(accounts.values()) < 0:  # type: ignore[call-overload]
                return False
            continue
        source, target, amount = operation.argument  # type: ignore[misc]
        accounts[source] -= amount
        accounts[target] += amount
    return True


def oracle(history: History) -> bool:
    sure = [operation for operation in history.operations if operation.outcome is OK]
    unknown = [operation for operation in history.operations if operation.outcome is UNKNOWN]
    initial_balances = dict(OPENING) if history.facts else None
    for chosen in product((False, True), repeat=len(unknown)):
        for order in permutations(sure + [operation for operation, took in zip(unknown, chosen) if took]):
            in_time = all(
                later.returned is None or later.returned > earlier.called for index, later in enumerate(order) for earlier in order[:index]
            )
            if in_time and explains(order, initial_balances):
                return True
    return False


@pytest.mark.full
def test_a_serial_bank_history_is_valid() -> None:
    for seed in range(1_500):
        random = Random(seed)
        verdict = check_bank(random_history(random, random.randint(2, 25), bent=False), Budget())

        assert Validity.VALID is verdict.answer, (seed, verdict)


def test_the_verdict_matches_an_exhaustive_search() -> None:
    answers: Counter[bool] = Counter()
    for seed in range(1_500):
        made = random_history(Random(seed), 5, bent=True)
        expected = oracle(made)
        answers[expected] += 1

        assert expected == (Validity.VALID is check_bank(made, Budget()).answer), (seed, made)
    assert min(answers.values()) > 300, answers
