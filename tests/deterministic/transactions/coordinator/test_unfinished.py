"""The reports on unfinished transactions: at chosen times, and by real nodes in virtual time."""

from random import Random

from msgpack import packb, unpackb

from quorate.steps import run_at_once
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.commands import Command
from quorate.transactions.model.records import Branch, BranchState, Mode, State
from quorate.transactions.model.status_report import StatusReport
from quorate.transactions.node.coordinator.unfinished import EXAMINED_BRANCHES_MAX, EXAMINED_MAX, SHOWN_BRANCHES_MAX, build_report, samples
from tests.deterministic.transactions.coordinator.driven_coordinator import GID, NOW_MS, World, branch
from tests.support.transactions.memory_database import MemoryDatabase, Server


def client_report(world: World, at_ms: int) -> StatusReport:
    """Returns the report as a client receives it."""
    found = build_report(world.machine, world.driver, limit=10, now_ms=at_ms, unix_ms=NOW_MS + at_ms)
    return StatusReport.from_row(unpackb(packb(found.row)))


def test_a_pending_branch_is_reported_with_its_attempts_next_retry_and_last_error() -> None:
    world = World(branch("a"), workers=("other",))
    world.write(0, Command.DECIDE, GID, True, ["a"], [], "")
    world.scan(100)
    world.driver.on_failed(GID, "a", "the disk is full")
    [found] = client_report(world, 200).shown
    [awaited] = found.awaited

    assert ("database a", 1, 1, "the disk is full") == (awaited.participant, awaited.worker_count, awaited.attempt_count, awaited.reason)
    assert NOW_MS + 100 < awaited.next_ms
    assert 1 == run_at_once(world.driver.retry(200, database="a"))
    assert NOW_MS + 200 == client_report(world, 200).shown[0].awaited[0].next_ms


def test_transactions_that_need_an_operator_come_first_and_undecided_ones_last() -> None:
    world = World(branch("a"), workers=())
    awaited, heuristic = (GID[:-1] + digit for digit in "23")
    for gid in awaited, heuristic:
        world.write(0, Command.BEGIN, gid, "", 60_000, 2, [branch("a")])
        world.write(1, Command.DECIDE, gid, True, ["a"], [], "")
    world.write(2, Command.FINISH, [(heuristic, "a", BranchState.ROLLED_BACK, "")])
    found = client_report(world, 10)

    assert [heuristic, awaited, GID] == [each.transaction.gid for each in found.shown]
    assert ["heuristic: rolled back, against the decision", "no connected process can finish it", ""] == [
        each.reason for each in found.shown
    ]
    values = {(name, *labels.values()): value for name, _, _, labels, value in samples(world.machine, world.driver, NOW_MS + 3_000)}
    assert {
        ("quorate_transactions_unfinished", "undecided"): 1,
        ("quorate_transactions_unfinished", "committed"): 2,
        ("quorate_transactions_unfinished", "rolled_back"): 0,
        ("quorate_transactions_oldest_unfinished_seconds",): 3,
        ("quorate_transactions_awaited_branches", "database a"): 1,
        ("quorate_transactions_ownerless_branches",): 0,
        ("quorate_transactions_heuristic_branches",): 1,
        ("quorate_transactions_decisions", "committed"): 2,
        ("quorate_transactions_decisions", "rolled_back"): 0,
    } == values


def test_the_survey_covers_the_oldest_transactions_and_long_undecided_ones_hide_none() -> None:
    world = World(workers=())
    [undecided] = world.machine.unfinished.values()
    stuck = undecided._replace(state=State.COMMITTED, decided_ms=NOW_MS, branches=(Branch("a", Mode.XA, "a"),))
    for number, made in enumerate([undecided, stuck] * (EXAMINED_MAX + 1)):
        gid = f"{NOW_MS:012x}{number:020x}"
        world.machine.unfinished[gid] = made._replace(gid=gid)
    counts = {name: value for name, _, _, _, value in samples(world.machine, None, NOW_MS)}

    assert {State.COMMITTED} == {each.transaction.state for each in client_report(world, 10).shown}
    assert EXAMINED_MAX == counts["quorate_transactions_awaited_branches"]


def test_a_follower_reports_its_log_state_and_nothing_about_workers() -> None:
    world = World(branch("a"), workers=("other",))
    world.write(0, Command.DECIDE, GID, True, ["a"], [], "")
    found = build_report(world.machine, None, limit=10, now_ms=0, unix_ms=NOW_MS)

    assert ["database a"] == [each.waits_for for each in found.shown]
    assert None is found.shown[0].awaited[0].worker_count
    assert "no connected process" not in found.shown[0].reason


def test_an_unavailable_database_is_listed_until_it_recovers() -> None:
    server = Server({"a": 0})
    server.is_up = False
    with quiet_cluster(1) as cluster:
        client, operator = cluster.client("c1")
        log = Administration(client, lambda size: Random(1).randbytes(size).hex())
        other, process = cluster.client("c2")
        tx = Coordinator(other, make_id=lambda size: Random(2).randbytes(size).hex())
        tx._participants.add_resource(MemoryDatabase("one", server))

        async def leave() -> str:
            gid = await log.begin_without_caller(lasts=60)
            await log.register(gid, [Branch("one", Mode.XA, "one")], timeout=5)
            await log.decide(gid, commit=False, timeout=5)
            return gid

        async def ask(gid: str) -> StatusReport:
            return await log.status(gid=gid, limit=1)

        gid = cluster.run(operator.spawn(leave()))
        process.spawn(tx.__aenter__())
        cluster.run_for(2 * SECOND)
        away = cluster.run(operator.spawn(ask(gid)))
        server.is_up = True
        cluster.run(operator.spawn(log.retry(gid=gid)))
        cluster.run_for(SECOND)
        back = cluster.run(operator.spawn(ask(gid)))

    assert [("database one", "Unavailable: one is down")] == [(each.waits_for, each.reason) for each in away.shown]
    assert ((), 0) == (back.shown, back.total)


def test_reports_and_metrics_read_a_bounded_number_of_branches() -> None:
    world = World(workers=())
    wide = world.machine.unfinished.pop(GID)._replace(state=State.COMMITTED, branches=(Branch("a", Mode.XA, "a"),) * 100)
    world.machine.unfinished.update((str(number), wide) for number in range(300))
    counts = {name: value for name, _, _, _, value in samples(world.machine, None, NOW_MS)}
    report = build_report(world.machine, None, limit=300, now_ms=0, unix_ms=NOW_MS)

    assert (EXAMINED_BRANCHES_MAX, SHOWN_BRANCHES_MAX) == (counts["quorate_transactions_awaited_branches"], 100 * len(report.shown))
