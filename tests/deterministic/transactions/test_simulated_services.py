"""Reported outcomes stay true when services share names, releases overlap, clocks jump, records expire and databases lose commits.

Each scenario runs in the world of simulated_services.py, which checks the invariant. Each row names an ablation: with that safeguard
removed, the same scenario must show the named violation. The scenarios need only one node. The campaigns have three, which also fail.
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Any, NamedTuple

import pytest

from quorate.clock import unix_ms
from quorate.errors import Uncertain
from quorate.transactions import Outcome
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.core.recovery import Recovery
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP, TransactionRecord, began_ms
from quorate.transactions.model.resources import TOPICS, DecidingResource
from quorate.transactions.model.verdicts import Verdict
from quorate.transactions.node import retention
from quorate.transactions.node.broker.delivery import Delivery
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.coordinator.decisions import Decisions
from quorate.transactions.node.coordinator.driver import PhaseTwoDriver
from quorate.transactions.node.coordinator.log_clock import LogClock
from quorate.transactions.node.coordinator.outcomes import Outcomes
from quorate.transactions.node.http_api import HttpApi
from tests.deterministic.transactions.simulated_database import Server, SimulatedDatabase, Write
from tests.deterministic.transactions.simulated_services import (
    AT,
    KEY,
    LOCAL,
    MESSAGE,
    STEP,
    TCC,
    TOPIC,
    XA,
    YEAR_MS,
    Application,
    Campaign,
    Violation,
    World,
    simulated_world,
)
from tests.support.seeds import campaign_seeds

Patch = pytest.MonkeyPatch
SETTLE_S = 7
"""Longer than the coordinator waits for a silent process, and than two scans for branches that a failover has brought back."""
ABANDONED_S = 2
"""Long enough for a transaction with a timeout of 1 s to expire, and for its branches to be offered to other processes."""


def last_gid(world: World) -> str:
    return list(world.orders)[-1]


def abandon(world: World, application: Application, *parts: str) -> str:
    """Kills the process at the end of a block, waits until the others have had their chance to finish it, and asks for the outcome."""
    application.run(application.order(*parts, then=application.die, timeout=1))
    world.run_for(ABANDONED_S)
    world.operator.run(world.operator.ask(gid := last_gid(world)))
    return gid


async def fail() -> None:
    raise OSError("the connection is lost")


# Identity


def another_service_has_databases_with_the_same_names(world: World) -> None:
    world.start("billing")
    abandon(world, world.start(), AT)


def another_service_has_the_same_name_for_a_prepared_branch(world: World) -> None:
    world.start("billing")
    caller = world.start()
    caller.faults["ledger finish"] = caller.die
    caller.run(caller.order(XA))
    world.run_for(ABANDONED_S)
    world.operator.run(world.operator.ask(last_gid(world)))


def die_after_a_local_commit(world: World, caller: Application) -> None:
    """Leaves a message held whose transaction has committed."""

    async def die_before_the_response() -> None:
        world.cluster.schedule.after(3_000_000, caller.kill)

    caller.faults["shop commit"] = die_before_the_response
    caller.run(caller.order(LOCAL, MESSAGE, timeout=1))
    assert ({LOCAL}, 1) == (set(world.effects()[last_gid(world)]), len(world.machine(TOPICS).held))


def another_service_has_the_same_name_for_a_deciding_database(world: World) -> None:
    world.start("billing")
    die_after_a_local_commit(world, world.start())
    world.run_for(ABANDONED_S)


def another_service_has_a_tcc_action_with_the_same_name(world: World) -> None:
    world.start("billing")
    abandon(world, world.start(), TCC)


def another_service_has_a_step_with_the_same_name(world: World) -> None:
    world.start("billing")
    abandon(world, world.start(), STEP)


def only_a_release_without_the_confirm_handlers_is_running(world: World) -> None:
    world.start(release=1)
    caller = world.start(release=2)
    caller.faults["shop confirm"] = caller.die
    caller.run(caller.order(TCC, STEP))
    world.run_for(ABANDONED_S)


def a_proxy_leads_a_standby_to_another_database(world: World) -> None:
    database = world.start().databases["stock"]
    database.is_behind_proxy, database.server = True, world.servers["other", "stock"]
    abandon(world, world.start(), AT)


def the_callers_url_changes_before_its_rollback(world: World) -> None:
    caller = world.start()

    async def change_urls() -> None:
        for name, database in caller.databases.items():
            database.server = world.servers["other", name]

    caller.run(caller.order(AT, TCC, then=change_urls, aborts=True))


def the_callers_url_changes_before_its_try_phase(world: World) -> None:
    caller = world.start()
    caller.databases["shop"].server = world.servers["other", "shop"]
    caller.run(caller.order(TCC, then=caller.die, timeout=1))


# Outcomes


def others_ask_about_a_transaction_that_is_not_in_the_log_yet(world: World) -> None:
    caller, other = world.start(), world.start()

    async def ask() -> None:
        await other.start(other.ask(last_gid(world)))

    caller.run(caller.order(XA, then=ask))


def a_compensation_fails_at_first(world: World) -> None:
    caller = world.start()
    caller.faults["cancel booking"] = fail
    caller.run(caller.order(STEP, aborts=True))


def a_query_is_paused_while_a_transaction_begins_and_starts_to_roll_back(world: World) -> None:
    """The broker has dropped the message, but the step has not been compensated."""
    asker, caller = world.start("billing"), world.start()
    topics = asker.tx._messages.opened()

    async def pause_and_ask(gid: str) -> object:
        del topics.outcome
        await asker.pause()
        return await topics.outcome(gid)

    async def ask() -> None:
        asker.start(asker.ask(last_gid(world)))
        await asyncio.sleep(0.1)

    topics.outcome = pause_and_ask
    caller.faults |= {"ledger begin": ask, "ledger prepare": fail, "cancel booking": lambda: asyncio.sleep(1)}
    caller.start(caller.order(XA, STEP, MESSAGE))
    world.run_for(0.3)
    asker.process.resume()
    world.run_for(0.5)


def http_asks_to_roll_back_a_transaction_that_committed_without_the_log(world: World) -> None:
    caller = world.start()
    world.operator.run(world.operator.decide(caller.run(caller.order(LOCAL)).gid, "rollback"))


def a_request_is_repeated_with_its_idempotency_key(world: World) -> None:
    first, second = world.start(), world.start()
    first.run(first.order(XA, aborts=True, idempotency_key="order 7"))
    first.start(first.order(XA, then=lambda: asyncio.sleep(0.2), idempotency_key="order 7"))
    for _ in range(2):
        second.run(second.order(XA, idempotency_key="order 7"))
    assert world.report_counts[Outcome.COMMITTED] >= 2, "the rollback must have released the key"


def another_service_has_used_the_same_idempotency_key(world: World) -> None:
    for caller in world.start("billing"), world.start():
        caller.run(caller.order(XA, idempotency_key="7"))


# Eviction


def evict(world: World, application: Application) -> None:
    """Evicts all outcomes that have been recorded so far. The table keeps its small limit."""
    world.retain_few_outcomes(2)
    for _ in range(4):
        application.run(application.order(KEY))
    world.run_for(0.3)  # The reports of the branches are sent with a delay.


def pause_at_the_commit_request(caller: Application, *, is_repeated: bool) -> None:
    """Pauses the process before it requests the commit. With `is_repeated`, an earlier request has arrived and its response is lost."""
    log = caller.tx._opened()

    def pausing(request: Callable[..., Any]) -> Callable[..., Any]:
        async def pause_and_request(*arguments: Any, **options: Any) -> Any:
            del log.commit, log.decide
            if is_repeated:
                await request(*arguments, **options)
            await caller.pause()
            return await request(*arguments, **options)

        return pause_and_request

    log.commit, log.decide = pausing(log.commit), pausing(log.decide)


def run_like_an_older_release(application: Application) -> Application:
    """Makes a process send its first commands without `Start`, so that the coordinator judges them by the time in their gid."""

    async def no_opening(label: str, idempotency_key: str) -> None: ...

    application.tx._opened().opening = no_opening
    return application


def pause_until_rolled_back(world: World, caller: Application) -> None:
    pause_at_the_commit_request(caller, is_repeated=False)
    caller.run(caller.order(KEY, MESSAGE, timeout=30))
    world.run_until(lambda: not world.waiting())
    assert "rolled back" == world.operator.run(world.operator.ask(last_gid(world)))["outcome"]


def a_caller_is_paused_until_its_rollback_has_been_evicted(world: World) -> None:
    other = world.start()
    pause_until_rolled_back(world, world.start())
    evict(world, other)


def a_commit_request_is_repeated_after_its_outcome_has_been_evicted(world: World) -> None:
    """The clock was ahead when the transaction began, so the time in its gid does not show that it is old."""
    world.set_clocks(YEAR_MS)
    other, caller = world.start(), world.start()
    pause_at_the_commit_request(caller, is_repeated=True)
    caller.run(caller.order(XA))
    world.set_clocks(0)
    world.run_until(lambda: not world.waiting())
    evict(world, other)


def outcomes_are_evicted_while_the_clock_is_ahead(world: World) -> None:
    world.set_clocks(YEAR_MS)
    evict(world, run_like_an_older_release(world.start()))


def a_mistyped_id_is_evicted_while_an_older_release_is_paused(world: World) -> None:
    other, operator = world.start(), world.operator
    pause_until_rolled_back(world, run_like_an_older_release(world.start()))
    evict(world, other)
    for _ in range(3):
        operator.run(operator.log.decide(operator.invented_gid(YEAR_MS), commit=False, timeout=1))


# Clocks


def a_request_is_repeated_after_the_clock_has_jumped_ahead(world: World) -> None:
    caller = world.start()
    for key in "order 7", "order 8", "order 7":
        caller.run(caller.order(XA, idempotency_key=key))
        world.run_for(1.1)
        world.set_clocks(YEAR_MS)


def a_message_is_repeated_after_the_clock_has_jumped_ahead(world: World) -> None:
    sender = world.start()
    for offset_ms in 0, YEAR_MS, 0:
        world.set_clocks(offset_ms)
        sender.run(sender.tx.send(TOPIC, "", id="once"))


def the_clock_is_set_back_before_a_deadline(world: World) -> None:
    world.start()
    world.set_clocks(YEAR_MS)
    assert world.operator.run(world.operator.request("POST", "/transactions", timeout=1))


def the_clock_is_set_back_after_a_caller_has_died(world: World) -> None:
    world.set_clocks(YEAR_MS)
    caller = world.start()
    caller.run(caller.order(AT, then=caller.die, timeout=3600))


def the_clock_is_set_back_after_a_failed_second_phase(world: World) -> None:
    world.set_clocks(YEAR_MS)
    caller = world.start()
    caller.faults["confirm booking"] = fail
    caller.run(caller.order(STEP))


def the_clock_is_set_back_while_a_message_is_held(world: World) -> None:
    world.set_clocks(YEAR_MS)
    die_after_a_local_commit(world, world.start())


def the_clock_is_set_back_before_a_redelivery(world: World) -> None:
    world.set_clocks(YEAR_MS)
    consumer = world.start()
    consumer.run(consumer.tx.send("mail", ""))

    async def consume() -> None:
        async with aclosing(consumer.tx.messages("mail", group="senders")) as messages:
            await (await anext(messages)).nack(delay=1)
            with suppress(TimeoutError):
                async with asyncio.timeout(SETTLE_S - 1):
                    await (await anext(messages)).ack()

    consumer.process.spawn(consume())
    world.run_until(world.waiting)


# Cleanup


PERIOD_S, RETENTION_S = 2, 1
CLEANUP_S = 2 * PERIOD_S + RETENTION_S + 2
"""The time after which a record is deleted if nothing needs it."""


def a_late_try_phase_arrives_after(world: World, jump: Callable[[Application], object]) -> None:
    """Only the barrier row of the cancel phase keeps the try phase from taking effect."""
    world.clean_up_early(retention_s=3600)
    standby, caller = world.start(), world.start()
    caller.faults["shop try"] = caller.pause
    caller.run(caller.order(TCC, timeout=30))
    world.operator.run(world.operator.decide(last_gid(world), "rollback"))
    world.run_until(lambda: not world.waiting())
    assert "rolled back" == world.operator.run(world.operator.ask(last_gid(world)))["outcome"]
    jump(standby)
    world.run_for(2)


def the_nodes_clocks_jump_ahead_before_a_cleanup(world: World) -> None:
    a_late_try_phase_arrives_after(world, lambda standby: world.set_clocks(YEAR_MS))


def an_applications_clock_jumps_ahead_before_a_cleanup(world: World) -> None:
    a_late_try_phase_arrives_after(world, lambda standby: setattr(standby, "wall_clock_offset_ms", YEAR_MS))


def a_transaction_waits_for_its_owner_for_longer_than_records_are_retained(world: World) -> None:
    world.clean_up_early(PERIOD_S, RETENTION_S)
    older = world.start(release=1)
    older.run(older.order(LOCAL))
    world.run_for(RETENTION_S + 0.1)
    abandon(world, world.start(release=2), TCC)
    world.run_for(CLEANUP_S - ABANDONED_S)
    assert world.servers["orders", "shop"].removed_count, "the record of the earlier transaction must have been deleted"


def a_message_is_held_for_longer_than_records_are_retained(world: World) -> None:
    world.clean_up_early(PERIOD_S, RETENTION_S)
    cleaner = Application(world, "orders", release=1)
    cleaner.databases["shop"].settles = False  # It has declared the database in another mode.
    cleaner.run(cleaner.open())
    die_after_a_local_commit(world, world.start())
    world.run_for(CLEANUP_S)


def a_local_commit_is_in_doubt_for_longer_than_records_are_retained(world: World) -> None:
    world.clean_up_early(PERIOD_S, RETENTION_S)
    caller = world.start()

    async def lose_the_response() -> None:
        world.cluster.schedule.after(3_000_000, world.servers["orders", "shop"].crash)

    caller.faults["shop commit"] = lose_the_response
    assert Outcome.UNDECIDED in caller.run(caller.order(LOCAL)).reports
    world.run_for(CLEANUP_S)


# Databases that lose commits


def fail_over_after(world: World, part: str, database: str, *, commit: bool) -> None:
    caller = world.start()
    caller.run(caller.order(part, aborts=not commit))
    world.run_until(lambda: not world.waiting())
    world.fail_over(world.servers["orders", database])
    assert world.waiting()


def a_replica_lacks_the_commit_of_a_prepared_branch(world: World) -> None:
    fail_over_after(world, XA, "ledger", commit=True)


def a_replica_lacks_the_undo_of_an_at_branch(world: World) -> None:
    fail_over_after(world, AT, "stock", commit=False)


def a_replica_lacks_a_commit_while_another_branch_is_unfinished(world: World) -> None:
    world.start(release=1)
    caller = world.start(release=2)
    caller.faults["confirm booking"] = caller.die
    caller.run(caller.order(STEP, XA))
    world.run_for(ABANDONED_S)
    assert ["book.1"] == [branch.id for branch in world.machine(GROUP).unfinished[last_gid(world)].open_branches]
    world.fail_over(ledger := world.servers["orders", "ledger"])
    assert ledger.unfinished()
    world.run_for(SETTLE_S)
    if ledger.unfinished():
        world.found(Violation.UNFINISHED, ledger.unfinished())


def an_operator_keeps_a_change_and_resolves_its_branch(world: World) -> None:
    gid = abandon(world, world.start(), AT)
    world.resolved[gid] = world.effects()[gid]
    world.operator.run(world.operator.log.resolve(gid, "stock.1", "committed: the change is correct"))
    world.start()
    world.run_for(SETTLE_S)


def crash_after(world: World, *parts: str, commit: bool) -> None:
    caller = world.start()
    caller.run(caller.order(*parts, aborts=not commit))
    world.run_until(lambda: not world.waiting())
    for name in caller.databases:
        world.servers["orders", name].crash()


def a_database_crashes_after_an_undo(world: World) -> None:
    crash_after(world, AT, commit=False)


def a_database_crashes_after_a_cancel_phase(world: World) -> None:
    crash_after(world, TCC, commit=False)


def a_database_crashes_after_a_local_commit(world: World) -> None:
    crash_after(world, LOCAL, MESSAGE, commit=True)


def a_database_crashes_before_a_late_try_phase(world: World) -> None:
    a_late_try_phase_arrives_after(world, lambda standby: world.servers["orders", "shop"].crash())


def the_broker_evicts_a_commit_that_is_in_doubt_and_has_an_id_from_the_future(world: World) -> None:
    world.set_clocks(YEAR_MS)
    caller = world.start()
    topics = caller.tx._messages.opened()

    async def lose_the_response(operation: Any) -> None:
        del topics.write
        await topics.write(operation)
        raise Uncertain("the response was lost")

    topics.write = lose_the_response
    caller.run(caller.order(MESSAGE))
    world.set_clocks(0)
    world.retain_few_outcomes(1)
    caller.run(caller.order(MESSAGE))


# Ablations. Each removes one safeguard.


async def nothing(*_: object) -> None: ...


def no_database_identity(patch: Patch) -> None:
    for module in "application.core.branches", "application.at.row_locks":
        patch.setattr(f"quorate.transactions.{module}.qualified", lambda name, owner: name)
    patch.setattr(DecidingResource, "deciders", property(lambda database: (database.name,)))


def no_service(patch: Patch) -> None:
    patch.setattr(Participants, "_owners", lambda *_: ["anybody"])


def no_recorded_handlers(patch: Patch) -> None:
    """A process offers to finish an action whichever handlers it has."""
    offers = Participants.offers

    def offer_all(participants: Participants) -> dict[str, Any]:
        found = offers(participants)
        return {f"{name.partition('+')[0]}+confirm+cancel": each for name, each in found.items()} | found

    patch.setattr(Participants, "offers", offer_all)


def no_verification(patch: Patch) -> None:
    patch.setattr(Participants, "verify", Participants.open)


def no_check_of_new_connections(patch: Patch) -> None:
    patch.setattr(SimulatedDatabase, "connect", SimulatedDatabase._connect)


def unknown_counts_as_rolled_back(patch: Patch) -> None:
    async def rolled_back(*_: object, timeout: float) -> Outcome:
        return Outcome.ROLLED_BACK

    patch.setattr("quorate.transactions.application.core.outcomes._in_databases", rolled_back)


def the_decision_counts_as_the_outcome(patch: Patch) -> None:
    for module in "model.verdicts", "application.core.protocol":
        patch.setattr(f"quorate.transactions.{module}.verdict_of", lambda decision, branches: Verdict(decision))


def http_records_any_rollback(patch: Patch) -> None:
    known = HttpApi._known

    async def undecided_if_unknown(api: HttpApi, gid: str) -> object:
        found = await known(api, gid)
        return found._replace(outcome=Outcome.UNDECIDED) if found.outcome is Outcome.UNKNOWN else found

    patch.setattr(HttpApi, "_known", undecided_if_unknown)


def no_key_holder(patch: Patch) -> None:
    patch.setattr(Decisions, "_key_holder", lambda *_: None)
    patch.setattr("quorate.transactions.node.coordinator.idempotency.IdempotencyKeys.take", lambda *_: None)  # It expects one holder.


def all_services_share_their_keys(patch: Patch) -> None:
    patch.setattr("quorate.transactions.application.api.coordinator.scoped_key", lambda service, key: key)


def no_recorded_count(patch: Patch) -> None:
    patch.setattr(Decisions, "_may_have_ended", lambda *_: False)


def an_unknown_commit_is_rolled_back(patch: Patch) -> None:
    patch.setattr(Decisions, "_is_in_doubt", lambda *_: False)


def the_horizon_never_goes_back(patch: Patch) -> None:
    observe = Outcomes.observe

    def keep_horizon(outcomes: Outcomes, now_ms: int) -> None:
        forgotten_ms = outcomes.forgotten_ms
        observe(outcomes, now_ms)
        outcomes.forgotten_ms = forgotten_ms

    patch.setattr(Outcomes, "observe", keep_horizon)


def any_id_advances_the_horizon(patch: Patch) -> None:
    """`observe` then takes the horizon back, to a time before outcomes that have really been evicted."""
    add = Outcomes.add
    patch.setattr(Outcomes, "add", lambda outcomes, gid, state, now_ms, **options: add(outcomes, gid, state, 1 << 48, **options))


def ids_from_the_future_are_forgotten_without_a_trace(patch: Patch) -> None:
    patch.setattr(Outcomes, "_skip", lambda *_: None)


def unbounded_steps(patch: Patch) -> None:
    patch.setattr("quorate.transactions.node.coordinator.log_clock.STEP_MS_MAX", 2 * YEAR_MS)


def deduplication_by_the_wall_clock(patch: Patch) -> None:
    observe = TopicsMachine._observe

    def follow_the_wall_clock(machine: TopicsMachine, now_ms: int) -> None:
        observe(machine, now_ms)
        machine.outcomes.clock.steady_ms = now_ms

    patch.setattr(TopicsMachine, "_observe", follow_the_wall_clock)


def deadlines_by_the_wall_clock(patch: Patch) -> None:
    patch.setattr(PhaseTwoDriver, "deadline_ms", lambda driver, transaction, now_ms, unix_ms: now_ms + transaction.deadline_ms - unix_ms)


def the_driver_accepts_negative_ages(patch: Patch) -> None:
    patch.setattr("quorate.transactions.node.coordinator.driver.abs", lambda age_ms: age_ms, raising=False)


def the_broker_accepts_negative_ages(patch: Patch) -> None:
    is_abandoned = Delivery._is_abandoned
    patch.setattr(
        Delivery, "_is_abandoned", lambda delivery, held, now_ms, unix_ms: is_abandoned(delivery, held, now_ms, max(unix_ms, held.held_ms))
    )


def redeliveries_keep_their_time(patch: Patch) -> None:
    patch.setattr(TopicsMachine, "_observe", lambda machine, now_ms: machine.outcomes.observe(now_ms))


def the_latest_reading_counts_as_past(patch: Patch) -> None:
    patch.setattr(LogClock, "past_ms", property(lambda clock: clock.wall_ms))


def cleanup_by_the_applications_clock(patch: Patch) -> None:
    async def now_ms(log: CoordinatorLog):
        return unix_ms(), ()

    patch.setattr(CoordinatorLog, "cleanup_horizon", now_ms)


def cleanup_regardless_of_what_is_unfinished(patch: Patch) -> None:
    patch.setattr(retention, "began_ms", lambda gid: began_ms(gid) + YEAR_MS)


def a_missing_record_counts_at_any_age(patch: Patch) -> None:
    patch.setattr("quorate.transactions.application.core.protocol.abs", lambda age_ms: 0, raising=False)


def no_recovery_scan(patch: Patch) -> None:
    patch.setattr(Recovery, "_finish_all", nothing)


def a_resolution_follows_the_decision(patch: Patch) -> None:
    patch.setattr(TransactionRecord, "is_mixed", False)


def the_scan_ignores_resolutions(patch: Patch) -> None:
    patch.setattr("quorate.transactions.application.core.recovery.RESOLVED", "another reason")


def not_durable(*purposes: Write) -> Callable[[Patch], None]:
    def commits_are_not_durable(patch: Patch) -> None:
        patch.setattr(Server, "is_durable", lambda server, purpose: purpose not in (*purposes, Write.CLEANUP))

    return commits_are_not_durable


class Row(NamedTuple):
    scenario: Callable[[World], None]
    ablation: Callable[[Patch], None]
    violation: Violation
    """What the scenario shows with the ablation."""


VISIBLE, MISSING = Violation.VISIBLE_AFTER_ROLLBACK, Violation.MISSING_AFTER_COMMIT
MIXED, UNFINISHED, REPEATED = Violation.MIXED, Violation.UNFINISHED, Violation.REPEATED
MATRIX = [
    Row(another_service_has_databases_with_the_same_names, no_database_identity, VISIBLE),
    Row(
        the_broker_evicts_a_commit_that_is_in_doubt_and_has_an_id_from_the_future,
        ids_from_the_future_are_forgotten_without_a_trace,
        VISIBLE,
    ),
    Row(another_service_has_the_same_name_for_a_prepared_branch, no_database_identity, MIXED),
    Row(another_service_has_the_same_name_for_a_deciding_database, no_database_identity, VISIBLE),
    Row(another_service_has_a_tcc_action_with_the_same_name, no_service, VISIBLE),
    Row(another_service_has_a_step_with_the_same_name, no_service, VISIBLE),
    Row(only_a_release_without_the_confirm_handlers_is_running, no_recorded_handlers, MISSING),
    Row(a_proxy_leads_a_standby_to_another_database, no_verification, VISIBLE),
    Row(the_callers_url_changes_before_its_rollback, no_check_of_new_connections, VISIBLE),
    Row(the_callers_url_changes_before_its_try_phase, no_check_of_new_connections, VISIBLE),
    Row(others_ask_about_a_transaction_that_is_not_in_the_log_yet, unknown_counts_as_rolled_back, VISIBLE),
    Row(a_compensation_fails_at_first, the_decision_counts_as_the_outcome, VISIBLE),
    Row(a_query_is_paused_while_a_transaction_begins_and_starts_to_roll_back, the_decision_counts_as_the_outcome, VISIBLE),
    Row(http_asks_to_roll_back_a_transaction_that_committed_without_the_log, http_records_any_rollback, VISIBLE),
    Row(a_request_is_repeated_with_its_idempotency_key, no_key_holder, REPEATED),
    Row(another_service_has_used_the_same_idempotency_key, all_services_share_their_keys, MISSING),
    Row(a_caller_is_paused_until_its_rollback_has_been_evicted, no_recorded_count, MIXED),
    Row(a_commit_request_is_repeated_after_its_outcome_has_been_evicted, an_unknown_commit_is_rolled_back, MIXED),
    Row(outcomes_are_evicted_while_the_clock_is_ahead, the_horizon_never_goes_back, Violation.REFUSES_NEW),
    Row(a_mistyped_id_is_evicted_while_an_older_release_is_paused, any_id_advances_the_horizon, MIXED),
    Row(a_request_is_repeated_after_the_clock_has_jumped_ahead, unbounded_steps, REPEATED),
    Row(a_message_is_repeated_after_the_clock_has_jumped_ahead, deduplication_by_the_wall_clock, REPEATED),
    Row(the_clock_is_set_back_before_a_deadline, deadlines_by_the_wall_clock, UNFINISHED),
    Row(the_clock_is_set_back_after_a_caller_has_died, the_driver_accepts_negative_ages, UNFINISHED),
    Row(the_clock_is_set_back_after_a_failed_second_phase, the_driver_accepts_negative_ages, UNFINISHED),
    Row(the_clock_is_set_back_while_a_message_is_held, the_broker_accepts_negative_ages, UNFINISHED),
    Row(the_clock_is_set_back_before_a_redelivery, redeliveries_keep_their_time, UNFINISHED),
    Row(the_nodes_clocks_jump_ahead_before_a_cleanup, the_latest_reading_counts_as_past, VISIBLE),
    Row(an_applications_clock_jumps_ahead_before_a_cleanup, cleanup_by_the_applications_clock, VISIBLE),
    Row(a_transaction_waits_for_its_owner_for_longer_than_records_are_retained, cleanup_regardless_of_what_is_unfinished, VISIBLE),
    Row(a_message_is_held_for_longer_than_records_are_retained, cleanup_regardless_of_what_is_unfinished, VISIBLE),
    Row(a_local_commit_is_in_doubt_for_longer_than_records_are_retained, a_missing_record_counts_at_any_age, VISIBLE),
    Row(a_replica_lacks_the_commit_of_a_prepared_branch, no_recovery_scan, MISSING),
    Row(a_replica_lacks_the_undo_of_an_at_branch, no_recovery_scan, VISIBLE),
    Row(a_replica_lacks_a_commit_while_another_branch_is_unfinished, no_recovery_scan, UNFINISHED),
    Row(an_operator_keeps_a_change_and_resolves_its_branch, the_scan_ignores_resolutions, Violation.OVERRULED),
    Row(an_operator_keeps_a_change_and_resolves_its_branch, a_resolution_follows_the_decision, Violation.VISIBLE_AFTER_ROLLBACK),
    Row(a_database_crashes_after_an_undo, not_durable(Write.FINISH), VISIBLE),
    Row(a_database_crashes_after_a_cancel_phase, not_durable(Write.HANDLER), VISIBLE),
    Row(a_database_crashes_after_a_local_commit, not_durable(Write.FIRST_PHASE), MISSING),
    Row(a_database_crashes_before_a_late_try_phase, not_durable(Write.HANDLER), VISIBLE),
]


VARIANTS = {
    another_service_has_the_same_name_for_a_prepared_branch,
    another_service_has_a_tcc_action_with_the_same_name,
    another_service_has_a_step_with_the_same_name,
    the_callers_url_changes_before_its_try_phase,
    the_clock_is_set_back_after_a_caller_has_died,
    an_applications_clock_jumps_ahead_before_a_cleanup,
    a_replica_lacks_the_undo_of_an_at_branch,
    a_replica_lacks_a_commit_while_another_branch_is_unfinished,
    a_database_crashes_before_a_late_try_phase,
}
"""The scenarios that the gate omits, because one of its other scenarios tests the same safeguard."""
ROWS = [
    pytest.param(row, id=f"{row.scenario.__name__}-{row.ablation.__name__}", marks=[pytest.mark.full] * (row.scenario in VARIANTS))
    for row in MATRIX
]


def violations_of(scenario: Callable[[World], None]) -> dict[Violation, str]:
    with simulated_world(1, nodes=1) as world:
        scenario(world)
        assert [] == [point for application in world.applications for point in application.faults], "every fault must have struck"
        return world.finish(SETTLE_S)


@pytest.mark.parametrize("row", ROWS)
def test_every_outcome_is_true_and_everything_finishes_when(row: Row) -> None:
    assert {} == violations_of(row.scenario)


@pytest.mark.full
@pytest.mark.parametrize("row", ROWS)
def test_the_scenario_shows_its_violation_with_the_ablation(row: Row, monkeypatch: Patch) -> None:
    row.ablation(monkeypatch)

    assert row.violation in violations_of(row.scenario)


# What Quorate does not repair. These tests show that the assumptions of the scenarios and campaigns are needed.


def a_replica_lacks_a_cancel_phase(world: World) -> None:
    world.patch.setattr("tests.deterministic.transactions.simulated_database.REPAIRABLE", (Write.HANDLER,))
    caller = world.start()
    caller.run(caller.order(TCC, aborts=True))
    world.fail_over(world.servers["orders", "shop"])
    world.run_for(SETTLE_S)


def a_prepared_branch_comes_back_after_its_outcome_has_been_evicted(world: World) -> None:
    caller = world.start()
    caller.run(caller.order(XA))
    evict(world, caller)
    world.fail_over(world.servers["orders", "ledger"])


def the_broker_evicts_a_commit_before_the_coordinator_has_recorded_it(world: World) -> None:
    other, caller = world.start(), world.start()
    caller.faults["ledger finish"] = caller.die
    caller.run(caller.order(XA, MESSAGE))
    world.run_until(lambda: not world.machine(TOPICS).held)
    world.retain_few_outcomes(1)
    other.run(other.order(MESSAGE))


@pytest.mark.full
@pytest.mark.parametrize(
    ("scenario", "violation"),
    [
        (a_replica_lacks_a_cancel_phase, VISIBLE),
        (a_prepared_branch_comes_back_after_its_outcome_has_been_evicted, UNFINISHED),
        (the_broker_evicts_a_commit_before_the_coordinator_has_recorded_it, MIXED),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_the_invariant_does_not_hold_when(scenario: Callable[[World], None], violation: Violation) -> None:
    assert violation in violations_of(scenario)


def run_campaign(seed: int, fault_count: int) -> None:
    with simulated_world(seed, nodes=3) as world:
        assert {} == Campaign(world).run(fault_count)
        assert all(world.report_counts[outcome] for outcome in (Outcome.COMMITTED, Outcome.ROLLED_BACK, Outcome.UNKNOWN))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in (1, 2, 3))])
def test_every_outcome_is_true_and_everything_finishes_under_random_faults(seed: int) -> None:
    run_campaign(seed, 8)


@pytest.mark.exhaustive(keep=2)
@pytest.mark.full
@pytest.mark.parametrize("seed", campaign_seeds(range(40), first_count=4))
def test_the_invariant_holds_in_long_campaigns(seed: int) -> None:
    run_campaign(seed, 60)
