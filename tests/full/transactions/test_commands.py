"""`quorate transactions`, on a real cluster, with a branch that nobody can finish."""

import asyncio
import json
import re
from collections.abc import Callable, Iterator

import pytest

from quorate import connect
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.records import Branch, Mode, row_key
from tests.full.transactions.live_cluster import World
from tests.support.cli.command import Command, Ran

UNKNOWN = "0" * 32


@pytest.fixture
def typed(world: World, quorate: Command) -> Command:
    return lambda *words: quorate("transactions", *words, environment={"QUORATE_ENDPOINTS": world.cluster.endpoints})


async def _left(endpoints: str, *, decide: bool) -> str:
    async with connect(endpoints) as client:
        log = Administration(client)
        gid = await log.begin_without_caller(lasts=60)
        await log.register(gid, [Branch("bank", Mode.XA, "bank")], timeout=5)
        if decide:
            assert await log.decide(gid, commit=True, ready=["bank"], timeout=5) == (Outcome.COMMITTED, "")
        return gid


@pytest.fixture
def undecided(world: World) -> str:
    return asyncio.run(_left(world.cluster.endpoints, decide=False))


@pytest.fixture
def stuck(world: World, typed: Command) -> Iterator[str]:
    """A committed transaction whose database no running process has declared."""
    gid = asyncio.run(_left(world.cluster.endpoints, decide=True))
    yield gid
    typed("resolve", gid, "bank", "committed", "--reason", "the test has ended")


def test_stuck_transactions_are_listed_first_with_their_pending_participants(typed: Command, undecided: str, stuck: str) -> None:
    listed = typed()

    rows = [re.split("  +", line) for line in listed.out.splitlines()[1:]]
    gid, decided, _, *why = rows[0]
    assert (stuck, "committed", ["database bank", "no connected process can finish it"]) == (gid, decided, why)
    assert undecided in [row[0] for row in rows[1:]]
    assert 4 == typed("rollback", undecided).code


def test_a_transaction_is_shown_with_its_branches_until_it_is_resolved(typed: Command, stuck: str) -> None:
    before = json.loads(typed("show", stuck, "--json").out)
    text = typed("show", stuck).out
    resolved = typed("resolve", stuck, "bank", "committed", "--reason", "looked at the balance")
    after = typed("show", stuck)

    assert ("committed", False) == (before["state"], before["finished"])
    assert "waiting for database bank" in text and "BRANCH" in text
    assert (0, "branch bank is resolved\n") == (resolved.code, resolved.out)
    assert (0, "committed; all branches have finished\n") == (after.code, after.out)


def test_a_branch_that_is_resolved_against_the_decision_leaves_the_transaction_mixed(typed: Command, stuck: str) -> None:
    resolved = typed("resolve", stuck, "bank", "rolled-back", "--reason", "restored from a backup")
    shown, refused = json.loads(typed("show", stuck, "--json").out), typed("rollback", stuck)

    assert (0, "") == (resolved.code, resolved.err) and "the outcome is mixed" in resolved.out
    assert "mixed; all branches have finished\n" == typed("show", stuck).out
    assert ("mixed", "mixed", True) == (shown["state"], shown["outcome"], shown["finished"])
    assert 5 == refused.code and "mixed outcome" in refused.err


def test_locks_and_retries_are_selected_by_database(typed: Command, stuck: str) -> None:
    locks = json.loads(typed("locks", "--json").out)

    assert ("bank", stuck) in [(lock["database"], lock["gid"]) for lock in locks]
    for retried in typed("retry", "--database", "bank"), typed("retry", stuck):
        assert (5, "") == retried[:2] and "database bank cannot be retried (no connected process" in retried.err
    assert (1, "no pending branches\n") == typed("retry", "--database", "shop")[:2]


def test_rows_that_are_locked_are_named(typed: Command, world: World) -> None:
    gid = asyncio.run(_locked(world.cluster.endpoints))
    locks = {lock["gid"]: lock for lock in json.loads(typed("locks", "--json").out)}
    shown = typed("locks").out
    typed("rollback", gid)

    assert ("shop", "shop.1", "item 1, item 2, item 3 and 1 more") == tuple(locks[gid][name] for name in ("database", "branch", "rows"))
    assert "item 1, item 2, item 3 and 1 more" in shown


async def _locked(endpoints: str) -> str:
    """A transaction that has changed four rows, and is undecided."""
    async with connect(endpoints) as client:
        log = Administration(client)
        gid = await log.begin_without_caller(lasts=60)
        keys = [row_key("shop", "item", (number,)) for number in range(1, 5)]
        assert 0 == await log.lock(gid, Branch("shop.1", Mode.AT, "shop"), keys, lasts=None, phases=2, timeout=5)
        return gid


def test_only_undecided_transactions_can_be_rolled_back(typed: Command, undecided: str, stuck: str) -> None:
    rolled_back = typed("rollback", undecided, "--reason", "the import was stopped")
    refused = typed("rollback", stuck)

    assert (4, "rolled back: the import was stopped\n") == rolled_back[:2]
    assert "database bank has not followed the decision" in rolled_back.err and "quorate transactions work" in rolled_back.err
    assert 5 == refused.code
    assert "cannot be rolled back" in refused.err


def test_a_rollback_with_a_mixed_outcome_is_not_a_success(typed: Command, undecided: str) -> None:
    typed("rollback", undecided)
    typed("resolve", undecided, "bank", "committed", "--reason", "committed by hand")

    assert (4, "mixed") == ((again := typed("rollback", undecided)).code, again.out[:5])


def test_a_transaction_is_found_by_its_label_and_by_its_action(typed: Command, world: World) -> None:
    async def leave() -> str:
        async with connect(world.cluster.endpoints) as client:
            log = Administration(client)
            gid = await log.begin_without_caller(lasts=60, label="order 7")
            await log.register(gid, [Branch("book.1", Mode.ACTION, "", "book@travel+cancel")], timeout=5)
            await log.decide(gid, commit=False, timeout=5)
            return gid

    gid = asyncio.run(leave())
    listed, by_action = typed().out, json.loads(typed("find", "--action", "book", "--json").out)
    assert gid in typed("find", "--action", "book@travel").out
    assert 5 == typed("commit", gid).code
    typed("resolve", gid, "book.1", "rolled-back", "--reason", "cancelled by phone")

    assert "order 7" in listed and "it needs the action book@travel with a cancel handler" in listed
    assert [{"gid": gid, "outcome": "rolling back"}] == by_action
    assert [{"gid": gid, "outcome": "rolled back"}] == json.loads(typed("find", "--label", "order 7", "--json").out)
    assert (1, "no such transactions\n") == typed("find", "--action", "book")[:2]
    assert "label: order 7" in typed("show", gid).out


MISTAKES: list[tuple[list[str], int, str]] = [
    (["show", "abc"], 2, "32 hexadecimal digits"),
    (["show", UNKNOWN], 1, ""),
    (["rollback", UNKNOWN], 1, ""),
    (["find"], 2, "pass either --label or --action"),
    (["retry"], 2, "pass either a transaction id or --database"),
    (["resolve", UNKNOWN, "bank", "maybe", "--reason", "x"], 2, "`committed` or `rolled-back`"),
    (["resolve", UNKNOWN, "bank", "committed", "--reason", "x"], 5, "nothing to resolve"),
    (["doctor", "--database", "bank=postgresql://me:secret@host/bank"], 2, "other users can read the command line"),
    (["explain", "DELETE FROM item", "--database", "postgresql://me:secret@host/bank"], 2, "must not contain a password"),
    (["explain", "TRUNCATE TABLE item", "--database", "sqlite://"], 2, "TRUNCATE"),
    (["work", "--database", "bank=env:NO_SUCH_VARIABLE"], 2, "NO_SUCH_VARIABLE is empty"),
    (["work", "--database", "bank=file:/bin/true"], 2, "cannot read the URL of database bank"),
]


@pytest.mark.parametrize(("words", "code", "output"), MISTAKES, ids=[" ".join(each[0][:3]) for each in MISTAKES])
def test_an_error_has_an_exit_code_and_a_message(typed: Callable[..., Ran], words: list[str], code: int, output: str) -> None:
    ran = typed(*words)

    assert code == ran.code, ran
    assert output in ran.err
