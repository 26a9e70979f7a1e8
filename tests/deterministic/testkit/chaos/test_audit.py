"""The audit of a chaos run reads accounts while nodes fail: it must distinguish a lock from a cluster that does not answer."""

from collections.abc import Iterator

import pytest

from quorate.cluster.client import Client
from quorate.cluster.kv_api import commands
from quorate.errors import QuorateError
from quorate.testkit.chaos.workloads.transactions.accounts import OPENING_BALANCE, account_names
from quorate.testkit.chaos.workloads.transactions.audit import Audit, Transfer
from quorate.testkit.chaos.workloads.transactions.groups import GroupLedger, account_key, receipt_key
from quorate.testkit.checkers.histories.history import Outcome
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet

ACCOUNT = account_names("default")[0]
KEY = account_key("", ACCOUNT)


@pytest.fixture
def bank() -> Iterator[tuple[SimulatedCluster, Client, GroupLedger]]:
    with quiet_cluster(1) as cluster:
        assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
        client, _ = cluster.client("c1")
        books = GroupLedger("default", client, "")
        do(cluster, books.open())
        yield cluster, client, books


def after_reading(books: GroupLedger, action) -> None:
    """Runs `action` between the reading of the balances and the write that looks for locks."""
    read = books.balances

    async def read_and_act():
        balances = await read()
        await action()
        return balances

    books.balances = read_and_act


def test_a_locked_account_is_found(bank) -> None:
    cluster, client, books = bank
    assert "" == do(cluster, books.locked())
    do(cluster, client.propose(commands.encode(commands.prepare("branch", 1, [], [], [(KEY.encode(), b"0", 0)])), timeout=10))

    assert "locked by branch" in do(cluster, books.locked())


def test_a_paused_cluster_is_not_mistaken_for_a_locked_account(bank) -> None:
    cluster, _, books = bank

    async def pause_all():
        for host in cluster.hosts.values():
            host.pause()

    after_reading(books, pause_all)
    with pytest.raises(QuorateError):
        do(cluster, books.locked())


def test_a_late_lock_probe_undoes_no_transfer(bank) -> None:
    cluster, client, books = bank
    after_reading(books, lambda: client.put(KEY, str(OPENING_BALANCE + 5)))
    do(cluster, books.locked())

    assert str(OPENING_BALANCE + 5) == do(cluster, client.get(KEY)).text


def test_an_interrupted_audit_can_be_repeated(bank) -> None:
    cluster, client, first = bank
    second = GroupLedger("default", client, "second/")
    do(cluster, second.open())
    for prefix in ("", "second/"):
        do(cluster, client.put(receipt_key(prefix, 1), ""))
    second.name, locked = "second", second.locked
    audit, transfers = Audit(client, [first, second]), [Transfer(1, "default.0", "second.0", 0, Outcome.OK)]

    async def unreachable():
        second.locked = locked
        raise QuorateError("no answer")

    second.locked = unreachable
    with pytest.raises(QuorateError):
        do(cluster, audit.check(transfers))

    assert [] == do(cluster, audit.check(transfers))
