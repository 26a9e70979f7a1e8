"""The bank and the lists under chaos: real nodes, applications and databases; and what their checks must find."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import connect
from quorate.clock import BootClock
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.process import node_command
from quorate.errors import BadRequest
from quorate.inputs.values import merged
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.run import ChaosRun, RunOptions
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads import named
from quorate.testkit.chaos.workloads.transactions.bank import ADDRESSES, BankWorkload
from quorate.testkit.chaos.workloads.transactions.lists import ListsWorkload
from quorate.testkit.chaos.workloads.transactions.modes import TccWorkload, ThreePhaseWorkload
from quorate.testkit.chaos.workloads.transactions.workload import TransactionsWorkload
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Budget, Validity, Verdict
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.owners import handlers_of
from quorate.transactions.model.records import Mode
from tests.support.cluster.processes import running_cluster
from tests.support.databases import PostgreSQL, Server, running
from tests.support.runs import require_passed, until_acknowledged
from tests.support.waiting import PATIENCE_S, until

LOAD = Load(clients=6, rate=200, timeout_s=3.0)
needs_postgresql = pytest.mark.skipif(
    PostgreSQL.program("postgres") is None, reason="postgres is not installed: apt-get install postgresql"
)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", settings=BankWorkload.settings) as cluster:
        yield cluster


async def business(
    kind: type[TransactionsWorkload], cluster: LocalCluster, *, transactions: int, disturbed_s: float = 0.0
) -> list[Verdict]:
    """Runs the given number of transactions under faults, and returns the verdicts of the audit and the history checker."""
    clock = BootClock()
    addresses = {name: cluster.client_address(name) for name in cluster.names}
    with Recorder(now_ns=clock.now_ns, facts=kind.facts()) as recorder:
        async with kind(LOAD, addresses, recorder, clock, 5) as workload:
            workload.start()
            await workload.inject_faults(disturbed_s, print)
            await until_acknowledged(workload, transactions)
            await workload.stop()
            await workload.read_back("n1", 5)
            return [*workload.verdicts(), check(recorder.history(), kind.models[0], Budget(30))]


async def test_money_is_conserved_while_applications_and_databases_are_killed(cluster: LocalCluster) -> None:
    verdicts = await business(BankWorkload, cluster, transactions=100, disturbed_s=6)

    assert [Validity.VALID, Validity.VALID] == [verdict.answer for verdict in verdicts], verdicts


async def test_lists_in_several_groups_are_strictly_serializable_while_applications_are_killed(cluster: LocalCluster) -> None:
    verdicts = await business(ListsWorkload, cluster, transactions=500, disturbed_s=4)

    assert [Validity.VALID, Validity.VALID] == [verdict.answer for verdict in verdicts], verdicts


@pytest.mark.parametrize("rule", ["validates_reads", "locks"])
async def test_without_a_rule_of_the_groups_the_lists_are_not_serializable(tmp_path: Path, rule: str) -> None:
    def command(config: Path) -> list[str]:
        interpreter, _, _, *arguments = node_command(config, attached=True)
        return [interpreter, str(Path(__file__).with_name("node_without_a_rule.py")), rule, *arguments]

    with running_cluster(tmp_path / "cluster", settings=ListsWorkload.settings, command=command) as cluster:

        async def shows_an_anomaly() -> bool:
            _, history = await business(ListsWorkload, cluster, transactions=500)
            return Validity.INVALID is history.answer

        await until(shows_an_anomaly, "a history that is not serializable", patience_s=4 * PATIENCE_S)


class FaultyBank(BankWorkload):
    program = "tests.full.transactions.faulty_application"
    finished_within_s = 3.0

    @classmethod
    def databases(cls) -> dict[str, str]:
        return {"postgresql": ""}


class FaultyThreePhase(FaultyBank, ThreePhaseWorkload):
    pass


@pytest.mark.exhaustive(keep=2)
@needs_postgresql
@pytest.mark.parametrize("kind", [FaultyBank, FaultyThreePhase])
@pytest.mark.parametrize(
    ("fault", "found"),
    [("forgets", "prepared in postgresql"), ("rolls back", " but not in postgresql")],
)
async def test_a_participant_that_disobeys_the_decision_is_detected(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, kind: type[BankWorkload], fault: str, found: str
) -> None:
    monkeypatch.setenv("FAULT", fault)
    audit, _ = await business(kind, cluster, transactions=10)

    assert Validity.INVALID is audit.answer
    assert found in audit.reason


class FaultyTcc(TccWorkload):
    program = FaultyBank.program

    @classmethod
    def databases(cls) -> dict[str, str]:
        return {"sqlite1": "", "sqlite2": ""}


@pytest.mark.parametrize(
    ("fault", "found"),
    [
        ("cancels without a try", "the total balance is"),
        ("skips cancel", "has a reservation of"),
        ("skips confirm", "was acknowledged but did not take effect"),
    ],
)
async def test_a_defect_in_the_phases_of_tcc_is_detected(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, fault: str, found: str
) -> None:
    monkeypatch.setenv("FAULT", fault)
    monkeypatch.setattr("quorate.testkit.chaos.workloads.transactions.bank.OVERDRAFT_SHARE", 0.5)
    audit, history = await business(FaultyTcc, cluster, transactions=20)

    assert Validity.INVALID is audit.answer
    assert found in str(audit.findings)
    assert fault == "skips cancel" or Validity.INVALID is history.answer  # A credit that stays reserved is in no balance.


@needs_postgresql
@pytest.mark.parametrize(
    ("name", "branch", "refusal"),
    [
        ("transactions", (2, Mode.XA), "Overdrawn"),
        ("transactions-3pc", (3, Mode.XA), "has_funds returned false"),
        ("transactions-tcc", (2, Mode.ACTION, "confirm", "cancel"), "Overdrawn"),
    ],
)
async def test_each_bank_uses_the_protocol_of_its_name(
    cluster: LocalCluster, tmp_path: Path, name: str, branch: tuple[object, ...], refusal: str
) -> None:
    """The coordinator's log shows the phases and the kind of the branches, and the history shows which step refuses an overdraft."""
    clock, seen, path = BootClock(), [], tmp_path / "history.jsonl"
    addresses = {node: cluster.client_address(node) for node in cluster.names}
    with Recorder(path, now_ns=clock.now_ns) as recorder:
        async with connect(cluster.endpoints) as client, named(name)(LOAD, addresses, recorder, clock, 5) as workload:

            async def has_evidence() -> bool:
                async for transaction in Administration(client).unfinished():
                    seen.extend((transaction.phases, each.mode, *handlers_of(each.action)) for each in transaction.branches)
                return len(seen) >= 100 and refusal in path.read_text()

            workload.start()
            await until(has_evidence, f"branches in the log, and {refusal!r} in the history")

    assert {branch} == set(seen)


async def test_without_a_database_server_tcc_uses_sqlite_and_3pc_is_refused(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BankWorkload, "databases", dict)
    audit, history = await business(TccWorkload, cluster, transactions=50, disturbed_s=6)

    assert (Validity.VALID, Validity.VALID, "sqlite1, sqlite2") == (audit.answer, history.answer, audit.facts["places"]), audit
    with pytest.raises(BadRequest, match="needs PostgreSQL or MariaDB"):
        await business(ThreePhaseWorkload, cluster, transactions=1)


class GivenDatabase(BankWorkload):
    @classmethod
    def databases(cls) -> dict[str, str]:
        return {name: address for name, address in super().databases().items() if address}


@pytest.fixture
def postgresql() -> Iterator[Server]:
    """A private server, because other tests create databases in the shared one."""
    with running(PostgreSQL, "") as server:
        yield server


async def test_an_existing_server_is_used_and_left_unchanged(
    cluster: LocalCluster, postgresql: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ADDRESSES["postgresql"], postgresql.url("postgres", "asyncpg"))
    engine = create_async_engine(postgresql.url("postgres", "asyncpg"))

    async def databases() -> set[str]:
        async with engine.connect() as connection:
            return set((await connection.execute(text("SELECT datname FROM pg_database"))).scalars())

    before = await databases()
    audit, _ = await business(GivenDatabase, cluster, transactions=30)
    after = await databases()
    await engine.dispose()

    assert (Validity.VALID, "postgresql, default, savings") == (audit.answer, audit.facts["places"]), audit
    assert before == after


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("workload", "model"), [("transactions", "bank"), ("transactions-lists", "list-append")])
async def test_transactions_survive_the_faults_of_their_scenario(tmp_path: Path, workload: str, model: str) -> None:
    kind = named(workload)
    scenario = scenario_files.find(kind.scenario)
    settings = merged(kind.settings, scenario.settings)
    stand = ClusterUnderTest.of(replace(scenario, settings=settings), "raft", tmp_path / "cluster")
    order = RunOptions(scenario, "raft", 1, scenario.duration_s, tmp_path, "", Budget(60.0, 3_000_000), workload)
    made = await ChaosRun(order, stand, print).run()

    require_passed(made.verdict, made.reasons)
    assert {model: Validity.VALID, "transactions": Validity.VALID} == {verdict.model: verdict.answer for verdict in made.checks}
