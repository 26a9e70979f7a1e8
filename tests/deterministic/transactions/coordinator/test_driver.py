"""What the coordinator's leader does about transactions that nobody finishes, at chosen times and without I/O."""

from quorate.transactions.commands import Command
from quorate.transactions.coordinator.driver import (
    BACKOFF_MS,
    EXPIRED_MAX,
    GRACE_MS,
    HEARTBEAT_TIMEOUT_MS,
    RECONNECT_TIMEOUT_MS,
    SCANNED_MAX,
)
from quorate.transactions.records import BranchState, Mode
from tests.deterministic.transactions.coordinator.driven_coordinator import GID, NOW_MS, World, branch

RETRY_MS = BACKOFF_MS.first


def test_the_process_that_decided_has_time_to_finish_its_own_branches_and_others_are_asked_at_once() -> None:
    world = World(branch("a"), branch("b", "other"), workers=("caller", "other"))
    world.write(0, Command.DECIDE, GID, True, ["a", "b"], [], "")

    assert [("other", "b", True)] == world.orders(0)
    world.write(1, Command.FINISH, [(GID, "b", BranchState.COMMITTED, "")])
    assert [("caller", "a", True)] == world.orders(GRACE_MS)


def test_when_that_process_is_gone_another_that_can_do_it_is_asked_again_and_again_with_longer_pauses() -> None:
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


def test_local_transactions_of_one_database_are_undone_one_by_one_and_committed_all_at_once() -> None:
    def local(name: str, resource: str) -> tuple[object, ...]:
        return name, Mode.AT, resource, "", b"", b"", "gone", ""

    for commit, expected in (False, [["a.2", "b.1"], ["a.1"]]), (True, [["a.1", "a.2", "b.1"]]):
        world = World(local("a.1", "a"), local("a.2", "a"), local("b.1", "b"))
        world.write(0, Command.DECIDE, GID, commit, ["a.1", "a.2", "b.1"], [], "")
        for names in expected:
            assert names == [name for _, name, _ in world.orders(GRACE_MS)]
            done = BranchState.COMMITTED if commit else BranchState.ROLLED_BACK
            world.write(0, Command.FINISH, [(GID, name, done, "") for name in names])
        assert {} == world.machine.unfinished


def test_steps_are_taken_back_one_by_one_the_latest_first() -> None:
    world = World(*(branch(f"book.{number}", mode=Mode.ACTION, action="book") for number in (1, 2)), workers=("other",))
    world.write(0, Command.DECIDE, GID, False, [], [], "")

    assert [("other", "book.2", False)] == world.orders(0)
    assert [] == world.orders(1)
    world.write(2, Command.FINISH, [(GID, "book.2", BranchState.ROLLED_BACK, "")])
    assert [("other", "book.1", False)] == world.orders(2)


def test_what_a_dead_process_has_not_decided_is_rolled_back_long_before_its_deadline() -> None:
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


def test_of_very_many_each_look_goes_through_some_and_those_just_decided_come_first() -> None:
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
