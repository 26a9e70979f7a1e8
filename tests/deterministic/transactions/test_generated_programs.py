"""Generated programs in the simulator, and ablations which show that the model notices when a rule of transaction blocks is broken."""

import pytest

from quorate.retained_locks import RetainedLocks
from quorate.transactions import Refused, RolledBack
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.late_steps import LateSteps
from quorate.transactions.application.core.open_transactions import OpenTransactions
from quorate.transactions.application.core.scopes import Scope, ScopeTree, Stage
from quorate.transactions.application.core.unawaited import UnawaitedCalls
from quorate.transactions.application.sql.open_transaction import OpenTransaction
from quorate.transactions.model.records import Branch
from tests.support.transactions.programs.generator import generate
from tests.support.transactions.programs.history import Rule
from tests.support.transactions.programs.simulated.processes import open_consumers
from tests.support.transactions.programs.simulated.runner import simulated_campaign
from tests.support.transactions.programs.syntax import Api, Kind, Place, is_valid

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

GATE_SEEDS = (*range(100), 108, 141, 195)
"""The last three have the rare kinds of statement."""
REGRESSION_SEEDS = (117970, 1799057351550, 1799058042058, 1799484726205, 1799484730596, 1799484731906)
SEARCHED_SEEDS = range(20_000)


def test_the_effects_of_each_program_agree_with_its_outcome() -> None:
    with simulated_campaign() as campaign:
        campaign.require_no_violation([*GATE_SEEDS, *REGRESSION_SEEDS])


@pytest.mark.full
def test_the_consumers_of_crashed_programs_end_with_the_simulation() -> None:
    with simulated_campaign() as campaign:
        campaign.require_no_violation([29, 396, 1247, 1336, 1367, 1935])
    assert [] == open_consumers()


def test_the_programs_of_the_gate_are_valid_and_use_every_kind_of_statement() -> None:
    programs = [generate(seed, Api.ASYNCIO) for seed in GATE_SEEDS]
    assert all(is_valid(each, Place(Api.ASYNCIO)) for each in programs)
    assert set(Kind) == {node.kind for each in programs for node in each.walk()}


async def nothing(*arguments: object) -> None: ...


def a_failed_scope_keeps_its_effects(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ScopeTree, "discard", lambda *arguments: None)


def a_failed_scope_fails_the_transaction(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ScopeTree, "discard", lambda tree, *arguments: tree.fail(RolledBack("a scope has failed")))


def a_caught_failure_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ScopeTree, "fail", lambda *arguments: None)


def children_are_not_awaited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ScopeTree, "wait_for_children", nothing)


def tasks_are_independent_after_a_rollback(patch: pytest.MonkeyPatch) -> None:
    advance = ScopeTree.advance
    patch.setattr(ScopeTree, "advance", lambda tree, stage: advance(tree, min(stage, Stage.RELEASED)))


def a_try_phase_can_use_the_inbox(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Scope, "compensated_action", property(lambda scope: "", lambda scope, name: None))


def compensations_run_concurrently(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Branch, "is_undone_in_turn", False)


def a_late_step_is_not_compensated_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LateSteps, "watch", lambda *arguments: None)


def the_coordinator_closes_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenTransactions, "wait", nothing)


def sessions_do_not_flush(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenTransaction, "flush_objects", nothing)


def every_refusal_proves_that_nothing_happened(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("quorate.transactions.application.actions.failures.is_application_refusal", lambda error: isinstance(error, Refused))


def messages_are_dropped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Branches, "send", lambda *arguments, **options: nothing())


def calls_need_no_await(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(UnawaitedCalls, "_check", lambda *arguments: None)


def a_lock_ends_with_its_block(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RetainedLocks, "add", lambda *arguments: None)


def a_transaction_waits_for_its_own_lock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RetainedLocks, "unused", lambda *arguments: None)


def a_client_can_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ActionHost, "admit_write", nothing)


ABLATIONS = {
    calls_need_no_await: (Rule.LOST, Kind.UNAWAITED),
    a_lock_ends_with_its_block: (Rule.UNLOCKED, Kind.LOCK),
    a_transaction_waits_for_its_own_lock: (Rule.NO_PROGRESS, Kind.LOCK),
    a_client_can_write: (Rule.SURVIVES_ROLLBACK, Kind.CLIENT_WRITE),
    a_failed_scope_keeps_its_effects: (Rule.SURVIVES_CHILD, Kind.SAVEPOINT),
    a_failed_scope_fails_the_transaction: (Rule.NO_PROGRESS, Kind.SAVEPOINT),
    a_caught_failure_is_forgotten: (Rule.SURVIVES_CHILD, Kind.CATCH),
    children_are_not_awaited: (Rule.OVERTAKEN, Kind.GATHER),
    tasks_are_independent_after_a_rollback: (Rule.SURVIVES_ROLLBACK, Kind.SPAWN),
    a_try_phase_can_use_the_inbox: (Rule.SURVIVES_ROLLBACK, Kind.INBOX),
    compensations_run_concurrently: (Rule.ORDER, Kind.TCC),
    a_late_step_is_not_compensated_again: (Rule.SURVIVES_ROLLBACK, Kind.OUTAGE),
    the_coordinator_closes_at_once: (Rule.NO_PROGRESS, Kind.LEAVE),
    sessions_do_not_flush: (Rule.UNFLUSHED, Kind.ADD),
    every_refusal_proves_that_nothing_happened: (Rule.SURVIVES_ROLLBACK, Kind.LOCKED_ROW),
    messages_are_dropped: (Rule.LOST, Kind.SEND),
}
"""The violation that each ablation causes, and a kind of statement that narrows the search for it."""


def seeds_with(kind: Kind):
    return (seed for seed in SEARCHED_SEEDS if any(node.kind is kind for node in generate(seed, Api.ASYNCIO).walk()))


@pytest.mark.full
@pytest.mark.parametrize("ablation", ABLATIONS)
def test_a_program_violates_the_model_if(ablation, monkeypatch: pytest.MonkeyPatch) -> None:
    rule, kind = ABLATIONS[ablation]
    ablation(monkeypatch)
    with simulated_campaign() as campaign:
        assert any(each.rule is rule for verdict in campaign.run(seeds_with(kind)) for each in verdict.violations)


@pytest.mark.full
def test_a_connection_that_is_not_returned_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = []
    monkeypatch.setattr(OpenTransaction, "release", lambda transaction: nothing(kept.append(transaction)))
    with simulated_campaign() as campaign:
        verdict = next(each for seed in seeds_with(Kind.TCC) for each in campaign.run([seed]) if kept)  # Some never reach the action.
    assert {"a connection is checked out"} == {each.subject for each in verdict.violations}


@pytest.mark.full
def test_a_failing_program_shrinks_to_the_statements_that_matter(monkeypatch: pytest.MonkeyPatch) -> None:
    a_failed_scope_keeps_its_effects(monkeypatch)
    with simulated_campaign() as campaign:
        verdicts = (each for each in campaign.run(seeds_with(Kind.SAVEPOINT)) if len(list(each.program.walk())) >= 10)
        found, group = next((each, one.group) for each in verdicts for one in each.violations if one.subject == "send in savepoint")
        kinds = [node.kind for node in campaign.shrunk(found, group).program.walk()]
    assert [Kind.BEGIN, Kind.SESSION, Kind.CATCH, Kind.SAVEPOINT, Kind.SEND, Kind.RAISE] == kinds
    assert len(kinds) < len(list(found.program.walk()))
