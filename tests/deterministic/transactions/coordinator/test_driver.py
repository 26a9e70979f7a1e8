"""How the coordinator's leader drives unfinished transactions, at chosen times and without I/O."""

import pytest

from quorate.steps import run_at_once
from quorate.transactions.model.commands import Command
from quorate.transactions.model.records import BranchState, Mode
from quorate.transactions.node.coordinator.driver import (
    BACKOFF_MS,
    EXPIRED_MAX,
    GRACE_MS,
    HEARTBEAT_TIMEOUT_MS,
    RECONNECT_TIMEOUT_MS,
    SCAN_INTERVAL_MS,
    SCAN_INTERVAL_MS_MIN,
    SCANNED_MAX,
    PhaseTwoDriver,
)
from tests.deterministic.transactions.coordinator.driven_coordinator import GID, NOW_MS, World, branch

RETRY_MS = BACKOFF_MS.first


def test_the_deciding_process_gets_time_for_its_own_branches_and_others_are_dispatched_at_once() -> None:
    world = World(branch("a"), branch("b", "other"), workers=("caller", "other"))
    world.write(0, Command.DECIDE, GID, True, ["a", "b"], [], "")

    assert [("other", "b", True)] == world.orders(0)
    world.write(1, Command.FINISH, [(GID, "b", BranchState.COMMITTED, "")])
    assert [("caller", "a", True)] == world.orders(GRACE_MS)


def test_branches_of_a_dead_process_are_retried_on_another_process_with_backoff() -> None:
    world = World(branch("a"), workers=("other",))
    world.write(0, Command.DECIDE, GID, False, [], [], "")

    asked = [at_ms for at_ms in range(0, 20 * RETRY_MS, 10) if world.orders(at_ms)]

    assert [0, RETRY_MS, 3 * RETRY_MS, 7 * RETRY_MS, 15 * RETRY_MS] == asked


def test_a_process_that_connects_need_not_wait_for_the_next_attempt() -> None:
    world = World(branch("a"), workers=())
    world.write(0, Command.DECIDE, GID, True, ["a"], [], "")
    assert [] == world.orders(0)
    world.connect("unable", 1, "database:b")
    assert [] == world.orders(1)
    world.connect("capable_workers", 2, "database:a")

    assert [("capable_workers", "a", True)] == world.orders(2)


def test_local_transactions_of_all_databases_are_undone_one_by_one_and_committed_all_at_once() -> None:
    def local(name: str, resource: str) -> tuple[object, ...]:
        return name, Mode.AT, resource, "", b"", b"", "gone", ""

    for commit, expected in (False, [["b.1"], ["a.2"], ["a.1"]]), (True, [["a.1", "a.2", "b.1"]]):
        world = World(local("a.1", "a"), local("a.2", "a"), local("b.1", "b"))
        world.write(0, Command.DECIDE, GID, commit, ["a.1", "a.2", "b.1"], [], "")
        for names in expected:
            assert names == [name for _, name, _ in world.orders(GRACE_MS)]
            done = BranchState.COMMITTED if commit else BranchState.ROLLED_BACK
            world.write(0, Command.FINISH, [(GID, name, done, "") for name in names])
        assert {} == world.machine.unfinished


def test_saga_steps_are_compensated_sequentially_in_reverse_order() -> None:
    world = World(*(branch(f"book.{number}", mode=Mode.ACTION, action="book") for number in (1, 2)), workers=("other",))
    world.write(0, Command.DECIDE, GID, False, [], [], "")

    assert [("other", "book.2", False)] == world.orders(0)
    assert [] == world.orders(1)
    world.write(2, Command.FINISH, [(GID, "book.2", BranchState.ROLLED_BACK, "")])
    assert [("other", "book.1", False)] == world.orders(2)


def test_an_undecided_transaction_of_a_dead_process_is_rolled_back_long_before_its_deadline() -> None:
    world = World(branch("a"))
    caller = world.driver.workers["caller"]
    world.driver.on_heartbeat("caller", HEARTBEAT_TIMEOUT_MS)
    assert [] == world.scan(HEARTBEAT_TIMEOUT_MS + 1).expired
    caller.lost_ms = HEARTBEAT_TIMEOUT_MS + 1

    assert [] == world.scan(HEARTBEAT_TIMEOUT_MS + RECONNECT_TIMEOUT_MS).expired
    assert [(GID, "caller")] == world.scan(HEARTBEAT_TIMEOUT_MS + 1 + RECONNECT_TIMEOUT_MS).expired


def test_a_new_leader_gives_callers_time_to_connect() -> None:
    world = World(branch("a"), workers=())

    assert [] == world.scan(HEARTBEAT_TIMEOUT_MS - 1).expired
    assert [(GID, "caller")] == world.scan(HEARTBEAT_TIMEOUT_MS).expired


def test_a_transaction_past_its_deadline_is_rolled_back() -> None:
    world = World(branch("a"))
    world.driver.on_heartbeat("caller", 60_000)

    assert [(GID, "")] == world.scan(60_000).expired


def test_each_scan_is_bounded_and_newly_decided_transactions_come_first() -> None:
    world = World(branch("a"), workers=("other",))
    others = [f"{NOW_MS:012x}{number:020x}" for number in range(2, 2 * SCANNED_MAX)]
    for gid in others:
        world.write(0, Command.BEGIN, gid, "", 1_000, 2, [branch("a", "other")])

    assert 0 == len(world.scan(1).expired)
    world.write(1, Command.DECIDE, others[-1], True, ["a"], [], "")
    world.driver.on_decided(others[-1])
    due = world.scan(2_000)

    assert [others[-1]] == [order.transaction.gid for _, order in due.orders]
    assert EXPIRED_MAX == len(due.expired)


def test_a_step_is_compensated_by_its_own_process_until_that_reports_a_failure() -> None:
    """Another process would not know that the step is still running in a thread."""
    world = World(("book.1", Mode.ACTION, "", "book", b"", b"", "caller", ""), workers=("caller", "other"))
    world.write(0, Command.DECIDE, GID, False, [], [], "")

    assert ["caller"] * 3 == [worker for at_ms in range(0, 6 * RETRY_MS, 10) for worker, _, _ in world.orders(at_ms)]
    world.driver.on_failed(GID, "book.1", "ConnectionError")
    assert [("other", "book.1", False)] == world.orders(10 * RETRY_MS)


class CountedLookups(dict):
    """A table of unfinished transactions that counts how often a transaction is looked up."""

    count = 0

    def get(self, gid):
        self.count += 1
        return super().get(gid)


def committed_backlog(count: int) -> tuple[World, CountedLookups]:
    """Returns a world in which the worker "other" has been ordered once to commit each of `count` transactions."""
    world = World(workers=("other",))
    for number in range(2, 2 + count):
        world.write(0, Command.COMMIT, f"{NOW_MS:012x}{number:020x}", "gone", [branch("a", "gone")])
    assert count == sum(len(world.orders(0)) for _ in range(1 + count // SCANNED_MAX))
    table = world.machine.unfinished = CountedLookups(world.machine.unfinished)
    return world, table


def test_a_decision_or_a_new_worker_between_scans_does_not_visit_the_other_transactions() -> None:
    world, table = committed_backlog(2 * SCANNED_MAX)
    world.write(1, Command.DECIDE, GID, True, [], [], "")
    table.count = 0
    world.connect("new", 1)
    world.driver.on_decided(GID)
    world.driver.poll(1, NOW_MS + 1)
    assert 1 == table.count

    world.driver.poll(SCAN_INTERVAL_MS, NOW_MS + SCAN_INTERVAL_MS)
    assert 1 + SCANNED_MAX == table.count


def test_a_scan_lists_the_capable_workers_once_for_all_its_branches(monkeypatch: pytest.MonkeyPatch) -> None:
    world, _ = committed_backlog(10)
    listed, capable_workers = [], PhaseTwoDriver.capable_workers
    monkeypatch.setattr(PhaseTwoDriver, "capable_workers", lambda driver, branch: listed.append(branch) or capable_workers(driver, branch))

    assert (10, 1) == (len(world.orders(RETRY_MS)), len(listed))


@pytest.mark.parametrize(("count", "interval_ms"), [(1, SCAN_INTERVAL_MS), (5 * SCANNED_MAX, SCAN_INTERVAL_MS_MIN)])
def test_scans_follow_each_other_sooner_if_one_does_not_cover_all_transactions(count: int, interval_ms: int) -> None:
    assert interval_ms == committed_backlog(count)[0].driver.wait_ms(0)


@pytest.mark.parametrize(("database", "count"), [("", 3), ("a", 3), ("b", 0)])
def test_a_retry_by_an_operator_ends_the_backoff_once(database: str, count: int) -> None:
    world, _ = committed_backlog(3)

    assert count == run_at_once(world.driver.retry(1, database=database))
    assert [count, 0] == [len(world.orders(1)) for _ in range(2)]


def test_a_worker_that_connects_ends_the_backoff_only_of_the_branches_that_it_can_finish() -> None:
    world, _ = committed_backlog(3)
    world.connect("unable", 1, "database:b")
    assert [] == world.orders(1)
    world.connect("able", 2, "database:a")

    assert [3, 0] == [len(world.orders(2)) for _ in range(2)]


@pytest.mark.parametrize("is_new_leader", [False, True])
@pytest.mark.parametrize("reconnects", [False, True])
def test_a_compensation_waits_for_the_joined_process_that_might_still_run_the_step(is_new_leader: bool, reconnects: bool) -> None:
    world = World(branch("book.1", "joined", mode=Mode.ACTION, action="book"), workers=("joined", "other"))
    capabilities = world.driver.workers["joined"].capabilities
    at_ms = HEARTBEAT_TIMEOUT_MS - 1
    if is_new_leader:
        del world.driver.workers["joined"]
    else:
        world.driver.workers["joined"].lost_ms = at_ms
    world.driver.on_heartbeat("other", at_ms)
    world.write(at_ms, Command.DECIDE, GID, False, [], [], "")

    assert [] == world.orders(at_ms)
    if reconnects:
        world.connect("joined", at_ms, *capabilities)
    assert [("joined" if reconnects else "other", "book.1", False)] == world.orders(at_ms + RECONNECT_TIMEOUT_MS)
