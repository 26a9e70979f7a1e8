"""Actions that use the ORM."""

import signal
from contextlib import suppress
from itertools import product
from secrets import token_hex
from unittest import mock, skipIf, skipUnless

from django.db import DatabaseError, OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase
from msgpack import packb
from shop.actions import book, debit, hold, hooks, reserve
from shop.models import Entry, entries

from quorate.clock import unix_ms
from quorate.django import coordinator, outbox
from quorate.django.actions import _Phase, _run_phase
from quorate.sync import BadRequest, Refused
from quorate.sync.bridge.calls import run
from quorate.sync.transactions import NoTransaction, Outcome, RolledBack
from quorate.transactions.model.records import Branch, Mode
from quorate.transactions.model.resources import BranchId, Operation


def fail() -> None:
    raise ValueError("the phase has failed")


def barrier_rows() -> list[tuple[str, int, str]]:
    with connection.cursor() as cursor:
        cursor.execute("SELECT branch, phase, operation FROM quorate_branches WHERE gid <> 'identity' ORDER BY branch, phase")
        return list(cursor.fetchall())


class ActionCase(TransactionTestCase):
    def setUp(self):
        self.addCleanup(hooks.clear)


class Transactions(ActionCase):
    def test_a_commit_confirms_each_action(self):
        with coordinator.begin() as tx:
            assert "A" == reserve("a")
            assert not connection.in_atomic_block
            debit(name="b")

        assert (Outcome.COMMITTED, ["try a", "debit b", "confirm a"]) == (tx.outcome, entries())
        assert [
            ("shop.debit.1", 1, "try"),
            ("shop.reserve.1", 1, "try"),
            ("shop.reserve.1", 2, "confirm"),
        ] == barrier_rows()

    def test_a_rollback_compensates_in_reverse_order(self):
        with self.assertRaises(ValueError), coordinator.begin():
            reserve("a")
            book("b")
            debit("c")
            fail()

        assert ["try a", "book b", "debit c", "credit c", "unbook b", "cancel a"] == entries()

    def test_a_failed_try_is_rolled_back_and_not_compensated(self):
        hooks["try"] = fail
        with self.assertRaises(RolledBack), coordinator.begin(), suppress(ValueError):
            reserve("a")

        assert [] == entries()

    def test_an_action_needs_a_transaction(self):
        with self.assertRaises(NoTransaction):
            reserve("a")

    def test_an_action_can_use_savepoints_and_its_commit_hooks_run_after_the_global_commit(self):
        def work():
            transaction.on_commit(lambda: Entry.objects.create(text="hook"))
            with suppress(DatabaseError), transaction.atomic():
                transaction.on_commit(lambda: Entry.objects.create(text="discarded hook"))
                connection.cursor().execute("SELECT * FROM missing")

        hooks.update({"try": work, "confirm": lambda: outbox.send("orders", 1)})
        with coordinator.begin():
            reserve("a")

        assert (["try a", "confirm a", "hook"], 1) == (entries(), len(outbox.pending()))

    def test_neither_a_commit_hook_nor_a_message_of_a_try_survives_a_rollback(self):
        hooks["try"] = lambda: transaction.on_commit(lambda: Entry.objects.create(text="hook"))
        with self.assertRaisesMessage(BadRequest, "confirm handler"), coordinator.begin():
            reserve("a")
            hooks["try"] = lambda: outbox.send("orders", 1)
            reserve("b")

        assert (["try a", "cancel a"], []) == (entries(), outbox.pending())

    def test_a_failing_commit_hook_is_logged_and_does_not_hide_the_commit(self):
        hooks["try"] = lambda: transaction.on_commit(lambda: connection.cursor().execute("SELECT * FROM missing"))
        with self.assertLogs("quorate", "ERROR"), coordinator.begin():
            reserve("a")

        assert ["try a", "confirm a"] == entries()

    def test_a_try_that_django_rolls_back_silently_fails(self):
        hooks["try"] = lambda: transaction.set_rollback(True)
        with self.assertRaisesMessage(Refused, "were rolled back"), coordinator.begin():
            reserve("a")

        assert [] == entries()

    @skipUnless(connection.vendor == "postgresql", "only PostgreSQL aborts the transaction")
    def test_a_try_that_catches_the_error_of_a_raw_statement_fails(self):
        def work():
            with suppress(DatabaseError):
                connection.cursor().execute("SELECT 1 / 0")

        hooks["try"] = work
        with self.assertRaisesMessage(Refused, "were rolled back"), coordinator.begin():
            reserve("a")

    @skipUnless(connection.vendor == "postgresql", "only PostgreSQL has timeouts for one transaction")
    def test_a_phase_cannot_hold_or_await_locks_forever(self):
        def timeouts():
            with connection.cursor() as cursor:
                cursor.execute("SELECT current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout')")
                return cursor.fetchone()

        hooks["try"] = timeouts
        with coordinator.begin():
            assert [("30s", "30s"), ("0", "0")] == [reserve("a"), timeouts()]


class Durability(ActionCase):
    def execute(self, statement: str) -> object:
        with connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0] if cursor.description else None

    def run_try(self, function) -> None:
        _run_phase(function, _Phase("default", BranchId("0" * 16, f"{unix_ms():012x}{token_hex(10)}", "shop.x.1"), Operation.TRY))

    @skipUnless(connection.vendor == "postgresql", "a setting of PostgreSQL")
    def test_a_phase_commits_synchronously_although_its_function_turns_that_off(self):
        self.execute(
            "CREATE FUNCTION require() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN ASSERT current_setting('synchronous_commit') = 'on'; RETURN NULL; END $$; "
            "CREATE CONSTRAINT TRIGGER require AFTER INSERT ON quorate_branches INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION require()"
        )
        self.addCleanup(self.execute, "DROP FUNCTION require CASCADE")
        self.run_try(lambda: self.execute("SET LOCAL synchronous_commit = off"))

    @skipUnless(connection.vendor == "sqlite", "a setting of SQLite")
    def test_a_phase_overrides_pragma_synchronous_and_then_restores_it(self):
        self.execute("PRAGMA synchronous = OFF")
        seen = []
        self.run_try(lambda: seen.append(self.execute("PRAGMA synchronous")))

        assert ([3], 0) == (seen, self.execute("PRAGMA synchronous"))


class Barrier(ActionCase):
    """The coordinator can repeat a phase, and a cancel can overtake its try."""

    def setUp(self):
        super().setUp()
        log = coordinator.start()._lifetime.coordinator._opened()
        self.branch = BranchId(log.id, f"{unix_ms():012x}{token_hex(10)}", "shop.reserve.1")

    def attempt(self):
        _run_phase(lambda: Entry.objects.create(text="try a"), _Phase("default", self.branch, Operation.TRY))

    def finish(self, *, commit: bool):
        logged = Branch(self.branch.branch, Mode.ACTION, "", reserve.name, packb((["a"], {})))
        run(lambda: reserve._inner.finish(self.branch, logged, commit=commit))

    def test_a_repeated_cancel_takes_effect_once(self):
        self.attempt()
        self.finish(commit=False)
        self.finish(commit=False)

        assert ["try a", "cancel a"] == entries()

    def test_a_repeated_confirm_takes_effect_once(self):
        self.attempt()
        self.finish(commit=True)
        self.finish(commit=True)

        assert ["try a", "confirm a"] == entries()

    def test_a_cancel_without_a_try_does_nothing_and_blocks_the_late_try(self):
        self.finish(commit=False)
        with self.assertRaisesMessage(Refused, "cancelled before its try phase"):
            self.attempt()

        assert [] == entries()

    def test_a_failed_cancel_can_be_repeated(self):
        self.attempt()
        with mock.patch.dict(hooks, cancel=fail), self.assertRaises(ValueError):
            self.finish(commit=False)
        self.finish(commit=False)

        assert ["try a", "cancel a"] == entries()

    def test_a_handler_never_joins_an_atomic_block(self):
        self.attempt()
        with transaction.atomic(), self.assertRaisesMessage(BadRequest, "inside an atomic block"):
            self.finish(commit=False)


@skipUnless(connection.vendor == "mysql", "only MariaDB and MySQL report errors in later results")
class LaterResults(ActionCase):
    def fail_late(self):
        with connection.cursor() as cursor:
            cursor.execute("BEGIN NOT ATOMIC SELECT 1; SIGNAL SQLSTATE '23000' SET MESSAGE_TEXT = 'too late'; END")

    def test_an_ordinary_atomic_block_fails_too_because_steps_and_the_outbox_use_it(self):
        with self.assertRaisesMessage(DatabaseError, "too late"), transaction.atomic():
            self.fail_late()

    def test_the_error_of_a_statement_that_has_returned_rows_fails_the_phase(self):
        with mock.patch.dict(hooks, debit=self.fail_late), self.assertRaisesMessage(DatabaseError, "too late"), coordinator.begin():
            debit("a")

        assert [] == entries()


class TimeLimit(Exception):
    pass


class Interruptions(ActionCase):
    def setUp(self):
        super().setUp()
        self.addCleanup(signal.signal, signal.SIGALRM, signal.getsignal(signal.SIGALRM))

    def interrupt(self, method: str, kind: type[BaseException] = TimeLimit, *, is_after: bool):
        """Makes a signal handler raise an exception before or after the next call of a method of the connection."""
        real = getattr(connection, method)

        def on_signal(*_):
            raise kind

        def interrupted(*args, **kwargs):
            delattr(connection, method)
            if is_after:
                real(*args, **kwargs)
            signal.raise_signal(signal.SIGALRM)

        connection.ensure_connection()
        signal.signal(signal.SIGALRM, on_signal)
        setattr(connection, method, interrupted)

    def test_an_interrupted_try_phase_is_rolled_back_and_the_next_transaction_commits(self):
        for method, kind, is_after in product(("set_autocommit", "commit"), (TimeLimit, KeyboardInterrupt), (False, True)):
            Entry.objects.all().delete()
            with self.assertRaises(kind), coordinator.begin() as tx:
                self.interrupt(method, kind, is_after=is_after)
                debit("a")
            assert Outcome.ROLLED_BACK == tx.outcome
            with coordinator.begin():
                debit("b")
            connection.close()

            assert entries() in (["debit b"], ["debit a", "credit a", "debit b"]), (method, kind, is_after, entries())

    @skipUnless(connection.vendor == "mysql", "only PyMySQL parses replies in Python")
    def test_no_rollback_is_sent_on_a_connection_whose_reply_may_be_half_read(self):
        with mock.patch.object(connection, "rollback") as rollback, self.assertRaises(TimeLimit), coordinator.begin():
            self.interrupt("is_usable", is_after=True)
            hooks["debit"] = connection.is_usable
            debit("a")

        assert (0, []) == (rollback.call_count, entries())

    def test_the_compensation_of_an_interrupted_step_is_committed(self):
        hooks["hold"] = transaction.atomic(lambda: None)
        with self.assertRaises(TimeLimit), coordinator.begin() as tx:
            self.interrupt("set_autocommit", is_after=True)
            hold()
        connection.rollback()

        assert (Outcome.ROLLED_BACK, ["release"]) == (tx.outcome, entries())


@skipIf(connection.vendor == "sqlite", "SQLite has no connection to lose")
class LostCommit(ActionCase):
    def lose_next_commit(self, *, after_committing: bool):
        commit = connection._commit

        def lose():
            del connection._commit
            if after_committing:
                commit()
            end = "KILL CONNECTION_ID()" if connection.vendor == "mysql" else "SELECT pg_terminate_backend(pg_backend_pid())"
            connection.cursor().execute(end)

        connection._commit = lose

    def test_a_try_whose_commit_succeeded_unseen_returns_its_result(self):
        with coordinator.begin():
            self.lose_next_commit(after_committing=True)
            assert "A" == reserve("a")

        assert ["try a", "confirm a"] == entries()

    def test_a_try_whose_commit_did_not_arrive_fails(self):
        with self.assertRaises(OperationalError), coordinator.begin():
            self.lose_next_commit(after_committing=False)
            reserve("a")

        assert [] == entries()


class AtomicBlocks(ActionCase):
    def test_a_transaction_cannot_begin_in_an_atomic_block(self):
        with transaction.atomic(), self.assertRaisesMessage(BadRequest, "move it out of `atomic()`"):
            coordinator.begin()

    def test_an_action_in_an_atomic_block_fails_the_transaction(self):
        with self.assertRaisesMessage(RolledBack, "shop.reserve cannot run inside an atomic block"), coordinator.begin():
            debit("a")
            with transaction.atomic(), suppress(BadRequest):
                reserve("b")

        assert ["debit a", "credit a"] == entries()

    def test_the_error_in_an_atomic_request_names_the_decorator(self):
        atomic_requests = mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True)
        with atomic_requests, self.assertLogs("django.request"), self.assertRaisesMessage(BadRequest, "non_atomic_requests"):
            self.client.get("/beginning")


class InTestCase(TestCase):
    def test_an_action_names_the_other_test_case_class(self):
        with self.assertRaisesMessage(BadRequest, "use TransactionTestCase"), coordinator.begin():
            reserve("a")
