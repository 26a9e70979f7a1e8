"""The failure matrix of two-phase commit in virtual time: the coordinator, the application or a database fails at a chosen point.

Each row is one transfer between two databases in memory, with real nodes and a real `Coordinator`. Afterwards the transfer has taken effect
in both databases or in neither, nothing stays prepared or locked, and the caller and all nodes report the same outcome. Each row also names
an ablation: with that safeguard removed, the same scenario must show the named violation.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum
from random import Random
from typing import NamedTuple

import pytest

from quorate.errors import QuorateError, Unavailable
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.host import Host
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.application.core.open_branch import OpenBranch, OpenBranchStatus
from quorate.transactions.application.core.registrar import Registrar
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.resources import BranchId, BranchResult
from quorate.transactions.node.coordinator.driver import PhaseTwoDriver
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.support.transactions.memory_database import MemoryDatabase, MemoryWork, Server

BALANCE, AMOUNT = 100, 7
TIMEOUT_S = 8
"""The transfer's timeout. It is longer than the coordinator waits for a silent application."""
SETTLE_NS = (TIMEOUT_S + 2) * SECOND
STEP_S = 0.05
"""Long enough for a request to be synced, replicated and answered, and much shorter than an election."""

Fault = Callable[[], Awaitable[None]]


class Violation(Enum):
    NOT_ATOMIC = "the transfer took effect in one database only"
    IN_DOUBT = "a branch stays prepared or locked"
    UNFINISHED = "the coordinator keeps the transaction open"
    CONTRADICTED = "a reported outcome differs from what the databases hold"
    UNEXPECTED_OUTCOME = "the outcome is not the one that the scenario must have"
    REPLICAS_DIFFER = "the nodes have different states"


class FaultyDatabase(MemoryDatabase):
    """Runs the fault that is set for a point such as "second before prepare" when a branch first reaches that point."""

    def __init__(self, name: str, server: Server, faults: dict[str, Fault]) -> None:
        super().__init__(name, server)
        self._faults = faults

    async def reach(self, point: str) -> None:
        if (fault := self._faults.pop(f"{self.name} {point}", None)) is not None:
            await asyncio.sleep(STEP_S if self.name == "second" else 0)  # the first branch has passed this point by then
            await fault()

    async def begin(self, branch: BranchId, *, timeout: float) -> MemoryWork:
        self.works.append(FaultyWork(self, branch))
        return self.works[-1]

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        await self.reach("before finish")
        finished = await super().finish(branch, commit=commit, details=details)
        await self.reach("after finish")
        return finished


class FaultyWork(MemoryWork):
    _database: FaultyDatabase

    async def write(self, key: str, value: int) -> None:
        await super().write(key, value)
        await self._database.reach("after write")

    async def prepare(self) -> None:
        await self._database.reach("before prepare")
        await super().prepare()
        await self._database.reach("after prepare")


class Application:
    """A simulated process that has declared both databases."""

    def __init__(self, bank: Bank, name: str, faults: dict[str, Fault]) -> None:
        client, self.process = bank.cluster.client(name)
        rng = Random(name)
        self.tx = Coordinator(client, make_id=lambda size: rng.randbytes(size).hex(), service="shop")
        self.databases = [FaultyDatabase(database, server, faults) for database, server in bank.servers.items()]
        for database in self.databases:
            self.tx._participants.add_resource(database)
        bank.cluster.run(self.process.spawn(self.tx.__aenter__()))


class Bank:
    """The caller makes one transfer and meets the faults. The standby only finishes branches that the coordinator gives it."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.servers = {name: Server({"account": BALANCE}) for name in ("first", "second")}
        self.faults: dict[str, Fault] = {}
        self.caller = Application(self, "caller", self.faults)
        self.standby = Application(self, "standby", {})
        self.deal = self.caller.tx.begin(timeout=TIMEOUT_S)
        self.reported: list[Outcome] = []
        """The outcomes that processes other than the caller were given."""

    def leader(self) -> Host:
        return self.cluster.hosts[self.cluster.leader(GROUP)]

    def has_uncommitted_entry(self, host: Host) -> bool:
        status = host.node.groups[GROUP].core.status
        return status.last > status.commit

    def machines(self) -> list[CoordinatorMachine]:
        return [replica.machine for replica in self.cluster.replicas(GROUP)]

    async def kill_leader(self) -> None:
        self.leader().crash(power_loss=False)

    async def kill_caller(self) -> None:
        self.cluster.streams.died(self.caller.process, power_loss=False)
        self.caller.process.kill()
        for database in self.caller.databases:
            database.lose_connections()
        await asyncio.Event().wait()  # a killed process never continues

    def start_transfer(self) -> None:
        self._transfer = self.caller.process.spawn(self._move())

    async def _move(self) -> None:
        with suppress(QuorateError):  # `deal.outcome` is the outcome that the caller saw
            async with self.deal:
                for database, amount in zip(self.caller.databases, (-AMOUNT, AMOUNT)):
                    async with self.deal._branches.work_on(database) as work:
                        await work.write("account", await work.read("account") + amount)

    def run_until(self, condition: Callable[[], object]) -> None:
        assert self.cluster.run_until(condition, 2 * SETTLE_NS)

    def finish_transfer(self) -> None:
        """Wait for the caller to return or die, repair everything, and give the coordinator time to finish."""
        self.run_until(lambda: self._transfer.done() or not self.caller.process.alive)
        if self.caller.process.alive:
            self._transfer.result()
        self.cluster.heal()
        self.cluster.run_until(lambda: self.cluster.has_converged() and not self._is_in_doubt() and not self._is_unfinished(), SETTLE_NS)

    def transfer(self, faults: dict[str, Fault]) -> None:
        self.faults |= faults
        self.start_transfer()
        self.finish_transfer()

    def _is_in_doubt(self) -> bool:
        return any(server.prepared_branches or server.locks for server in self.servers.values())

    def _is_unfinished(self) -> bool:
        return any(machine.unfinished for machine in self.machines())

    def violations(self, expected: Outcome) -> set[Violation]:
        changes = [server.values["account"] - BALANCE for server in self.servers.values()]
        effect = Outcome.COMMITTED if any(changes) else Outcome.ROLLED_BACK
        logged = self.cluster.run(self.standby.process.spawn(self.standby.tx.outcome(self.deal.gid)))
        reported = {logged, self.deal.outcome, *self.reported} - {Outcome.UNDECIDED}
        found = {
            Violation.NOT_ATOMIC: changes not in ([0, 0], [-AMOUNT, AMOUNT]),
            Violation.IN_DOUBT: self._is_in_doubt(),
            Violation.UNFINISHED: self._is_unfinished(),
            Violation.CONTRADICTED: bool(reported - {effect}),
            Violation.UNEXPECTED_OUTCOME: logged is not expected,
            Violation.REPLICAS_DIFFER: len(set(self.cluster.states().values())) > 1,
        }
        return {violation for violation, is_found in found.items() if is_found}


async def lose_connection() -> None:
    raise Unavailable("the connection to the database is lost")


# The coordinator fails.


def the_leader_dies_after_begin(bank: Bank) -> None:
    async def kill_and_keep_working() -> None:
        assert bank.deal.gid in bank.leader().node.groups[GROUP].machine.unfinished
        await bank.kill_leader()
        await asyncio.sleep(2)

    bank.transfer({"second after write": kill_and_keep_working})


def the_leader_dies_during_the_votes(bank: Bank) -> None:
    bank.transfer({"second before prepare": bank.kill_leader})


def strand_the_decision(bank: Bank) -> tuple[Host, list[Host]]:
    """Kill all nodes so that only the leader's disk has the decision. Returns the leader and the followers."""
    leader = bank.leader()
    followers = [host for host in bank.cluster.hosts.values() if host is not leader]

    async def kill_followers() -> None:
        for host in followers:
            host.crash(power_loss=False)

    bank.faults["second after prepare"] = kill_followers
    bank.start_transfer()
    bank.run_until(lambda: not followers[0].is_up and bank.has_uncommitted_entry(leader))
    bank.cluster.run_for(round(STEP_S * SECOND))
    leader.crash(power_loss=False)
    return leader, followers


def the_leader_dies_with_the_decision_and_is_elected_again(bank: Bank) -> None:
    leader, followers = strand_the_decision(bank)
    leader.start()
    followers[0].start()
    bank.run_until(lambda: bank.cluster.leader(GROUP) == leader.name)
    bank.finish_transfer()


def the_leader_dies_with_the_decision_and_its_successor_lacks_it(bank: Bank) -> None:
    _, followers = strand_the_decision(bank)
    for host in followers:
        host.start()
    bank.run_until(lambda: bank.cluster.leader(GROUP))
    bank.finish_transfer()


def the_leader_dies_with_phase_two_half_done(bank: Bank) -> None:
    async def kill_and_fail() -> None:
        await bank.kill_leader()
        await lose_connection()

    bank.transfer({"second before finish": kill_and_fail})


def the_leader_dies_with_phase_two_done_and_not_logged(bank: Bank) -> None:
    async def kill_and_fail() -> None:
        await bank.kill_leader()
        await lose_connection()

    bank.transfer({"first after finish": lose_connection, "second after finish": kill_and_fail})


def a_deposed_leader_resumes_with_a_rollback_in_its_log(bank: Bank) -> None:
    """An operator's rollback reaches only the old leader. The successor commits, and then the old leader and the operator resume."""
    leader, cluster = bank.leader(), bank.cluster
    operator = Application(bank, "operator", {})
    requests: list[asyncio.Task[tuple[Outcome, str]]] = []

    async def depose() -> None:
        cluster.cut([pair for pair in cluster.links() if leader.name in pair])
        requests.append(operator.process.spawn(operator.tx._opened().decide(bank.deal.gid, commit=False, timeout=TIMEOUT_S)))
        await asyncio.sleep(STEP_S)
        assert bank.has_uncommitted_entry(leader)
        operator.process.pause()
        leader.pause()

    async def resume() -> None:
        cluster.heal()
        operator.process.resume()
        bank.reported.append((await requests[0])[0])

    bank.transfer({"second after prepare": depose, "second before finish": resume})
    assert bank.reported


# The application fails.


def the_caller_dies_before_the_votes(bank: Bank) -> None:
    bank.transfer({"second after write": bank.kill_caller})


def the_caller_dies_between_the_votes(bank: Bank) -> None:
    bank.transfer({"second before prepare": bank.kill_caller})


def the_caller_dies_with_phase_two_half_done(bank: Bank) -> None:
    bank.transfer({"second before finish": bank.kill_caller})


def the_caller_and_all_nodes_die_after_the_decision(bank: Bank) -> None:
    async def cut_all_power() -> None:
        for host in bank.cluster.hosts.values():
            host.crash(power_loss=True)
        await bank.kill_caller()

    bank.transfer({"first before finish": cut_all_power})


def the_caller_is_paused_after_the_votes_and_commits_too_late(bank: Bank) -> None:
    """The coordinator has rolled back by then, and the second database has not heard of it yet."""
    first, second = bank.servers.values()

    async def pause() -> None:
        second.is_up = False
        bank.caller.process.pause()
        await asyncio.sleep(0)

    bank.faults["second after prepare"] = pause
    bank.start_transfer()
    bank.run_until(lambda: first.rolled_back)
    second.is_up = True
    bank.caller.process.resume()
    bank.finish_transfer()


# A database fails.


def a_database_fails_before_prepare(bank: Bank) -> None:
    bank.transfer({"second before prepare": lose_connection})


def a_database_prepares_and_its_vote_is_lost(bank: Bank) -> None:
    bank.transfer({"second after prepare": lose_connection})


def a_database_is_down_for_several_attempts_at_phase_two(bank: Bank) -> None:
    server = bank.servers["second"]

    async def stop_database() -> None:
        server.is_up = False
        asyncio.get_running_loop().call_later(2, setattr, server, "is_up", True)

    bank.transfer({"second before finish": stop_database})


# Ablations. Each removes one safeguard from the product.


def no_time_to_reconnect(patch: pytest.MonkeyPatch) -> None:
    """A new leader treats every caller that has not reconnected yet as dead."""
    patch.setattr(PhaseTwoDriver, "_had_time", lambda *_: True)


def guess_the_decision(patch: pytest.MonkeyPatch, guess: Outcome) -> None:
    decide = CoordinatorLog.decide

    async def decide_or_guess(log: CoordinatorLog, gid: str, **options: object) -> tuple[Outcome, str]:
        try:
            return await decide(log, gid, **options | {"timeout": STEP_S})
        except QuorateError:
            return guess, "guessed"

    patch.setattr(CoordinatorLog, "decide", decide_or_guess)


def caller_presumes_rollback(patch: pytest.MonkeyPatch) -> None:
    """A caller without an answer rolls back instead of asking again."""
    guess_the_decision(patch, Outcome.ROLLED_BACK)


def caller_presumes_commit(patch: pytest.MonkeyPatch) -> None:
    """A caller without an answer commits instead of asking again."""
    guess_the_decision(patch, Outcome.COMMITTED)


def no_recovery(patch: pytest.MonkeyPatch) -> None:
    """The leader gives nobody the branches that the caller has left open."""
    patch.setattr(PhaseTwoDriver, "_carry_out", lambda *_, **__: None)


def no_retry(patch: pytest.MonkeyPatch) -> None:
    """The leader makes one attempt at each branch."""
    carry_out = PhaseTwoDriver._carry_out

    def carry_out_once(driver: PhaseTwoDriver, transaction, *arguments: object, **options: object) -> None:
        if transaction.gid not in driver._attempts:
            carry_out(driver, transaction, *arguments, **options)

    patch.setattr(PhaseTwoDriver, "_carry_out", carry_out_once)


def decides_twice(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CoordinatorMachine, "_is_decided", lambda *_: False)


def no_expiry(patch: pytest.MonkeyPatch) -> None:
    """The coordinator never rolls back for a caller that is dead or late."""
    patch.setattr("quorate.transactions.node.coordinator.driver.EXPIRED_MAX", 0)


def prepares_before_logging(patch: pytest.MonkeyPatch) -> None:
    """Branches are prepared although the log does not know them."""

    async def register_locally(registrar: Registrar, branches: list) -> None:
        registrar.branches.update((branch.id, branch) for branch in branches)

    patch.setattr(Registrar, "register", register_locally)


def error_counts_as_yes(patch: pytest.MonkeyPatch) -> None:
    prepare = OpenBranch.prepare

    async def prepare_and_ignore_errors(part: OpenBranch, ended_by: object) -> None:
        with suppress(Unavailable):
            await prepare(part, ended_by)

    patch.setattr(OpenBranch, "prepare", prepare_and_ignore_errors)


def error_counts_as_not_prepared(patch: pytest.MonkeyPatch) -> None:
    """A branch whose PREPARE raised is not sent the rollback."""
    prepare = OpenBranch.prepare

    async def prepare_or_forget(part: OpenBranch, ended_by: object) -> None:
        try:
            await prepare(part, ended_by)
        except Unavailable:
            part.status = OpenBranchStatus.WORKING
            raise

    patch.setattr(OpenBranch, "prepare", prepare_or_forget)


class Row(NamedTuple):
    scenario: Callable[[Bank], None]
    outcome: Outcome
    ablation: Callable[[pytest.MonkeyPatch], None]
    violation: Violation
    """What the scenario shows with the ablation."""


COMMITTED, ROLLED_BACK = Outcome.COMMITTED, Outcome.ROLLED_BACK
MATRIX = [
    Row(the_leader_dies_after_begin, COMMITTED, no_time_to_reconnect, Violation.UNEXPECTED_OUTCOME),
    Row(the_leader_dies_during_the_votes, COMMITTED, caller_presumes_commit, Violation.CONTRADICTED),
    Row(the_leader_dies_with_the_decision_and_is_elected_again, COMMITTED, caller_presumes_rollback, Violation.CONTRADICTED),
    Row(the_leader_dies_with_the_decision_and_its_successor_lacks_it, COMMITTED, caller_presumes_commit, Violation.CONTRADICTED),
    Row(the_leader_dies_with_phase_two_half_done, COMMITTED, no_recovery, Violation.NOT_ATOMIC),
    Row(the_leader_dies_with_phase_two_done_and_not_logged, COMMITTED, no_recovery, Violation.UNFINISHED),
    Row(a_deposed_leader_resumes_with_a_rollback_in_its_log, COMMITTED, decides_twice, Violation.CONTRADICTED),
    Row(the_caller_dies_before_the_votes, ROLLED_BACK, no_expiry, Violation.UNFINISHED),
    Row(the_caller_dies_between_the_votes, ROLLED_BACK, prepares_before_logging, Violation.IN_DOUBT),
    Row(the_caller_dies_with_phase_two_half_done, COMMITTED, no_recovery, Violation.NOT_ATOMIC),
    Row(the_caller_and_all_nodes_die_after_the_decision, COMMITTED, no_recovery, Violation.IN_DOUBT),
    Row(the_caller_is_paused_after_the_votes_and_commits_too_late, ROLLED_BACK, decides_twice, Violation.NOT_ATOMIC),
    Row(a_database_fails_before_prepare, ROLLED_BACK, error_counts_as_yes, Violation.NOT_ATOMIC),
    Row(a_database_prepares_and_its_vote_is_lost, ROLLED_BACK, error_counts_as_not_prepared, Violation.IN_DOUBT),
    Row(a_database_is_down_for_several_attempts_at_phase_two, COMMITTED, no_retry, Violation.NOT_ATOMIC),
]


def violations_of(row: Row) -> set[Violation]:
    with quiet_cluster(1) as cluster:
        bank = Bank(cluster)
        row.scenario(bank)
        assert {} == bank.faults, "every fault must have struck"
        assert [] == cluster.loop.problems
        return bank.violations(row.outcome)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("row", MATRIX, ids=lambda row: row.scenario.__name__)
def test_a_transfer_is_atomic_and_finished_despite_the_fault(row: Row) -> None:
    assert set() == violations_of(row)


@pytest.mark.full
@pytest.mark.parametrize("row", MATRIX, ids=lambda row: f"{row.ablation.__name__}-{row.scenario.__name__}")
def test_the_scenario_shows_its_violation_with_the_ablation(row: Row, monkeypatch: pytest.MonkeyPatch) -> None:
    row.ablation(monkeypatch)

    assert row.violation in violations_of(row)
