"""Locks inside atomic blocks, which is where ATOMIC_REQUESTS puts every lock of a view."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest import skipIf
from unittest.mock import patch

from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from shop.models import Entry, entries

from quorate.django import client
from quorate.sync import BadRequest, InMemoryBackend, Lock, LockLost, OncePerPeriod, Queue, ReadWriteLock, Semaphore
from tests.support.sync.threads import contenders
from tests.support.waiting import wait_until


def write(using="default"):
    Entry.objects.using(using).create(text="written")


def is_held(name="a", kind="lock"):
    return bool(contenders(client, name, kind))


class InAtomicBlocks(TransactionTestCase):
    databases = {"default", "other"}

    def test_each_form_of_a_lock_is_held_until_the_commit(self):
        def by_hand():
            grant = Lock("a", on=client).acquire()
            write()
            grant.release()
            grant.release()

        both = ReadWriteLock("a", on=client)
        forms = [each(write) for each in (Lock("a", on=client), Lock.all("a", "b", on=client), both.read(), both.write())]
        for form in (*forms, by_hand, Lock("{name}", on=client)(lambda name="a": write())):
            with transaction.atomic():
                with transaction.atomic():
                    transaction.on_commit(lambda: self.assertFalse(is_held()))
                    form()
                assert is_held()
            assert not is_held()

    @skipIf(connection.vendor == "mysql", "its callproc needs a stored procedure")
    def test_a_driver_method_of_an_earlier_cursor_counts_as_a_write(self):
        with transaction.atomic(), connection.cursor() as cursor:
            with Lock("a", on=client):
                cursor.executescript("SELECT 1") if connection.vendor == "sqlite" else cursor.callproc("now")
            assert is_held()

    def test_a_rollback_releases_a_permit(self):
        with suppress(KeyError), transaction.atomic():
            Semaphore("a", permits=2, on=client)(write)()
            assert is_held(kind="semaphore")
            raise KeyError
        assert not is_held(kind="semaphore")

    def test_a_lock_under_which_nothing_was_written_is_released_at_once(self):
        with transaction.atomic():
            write()
            with Lock("a", on=client), transaction.atomic():
                entries()
            assert not is_held()

    def test_a_lock_waits_for_every_database_that_was_written(self):
        with transaction.atomic("other"):
            with transaction.atomic(), Lock("a", on=client):
                write(), write("other")
            assert is_held()
        assert not is_held()

    def test_a_transaction_does_not_wait_for_its_own_lock(self):
        lock = ReadWriteLock("a", on=client, timeout=0)
        with transaction.atomic():
            for side in (lock.read, lock.write, lock.write, lock.read):
                side()(write)()
            lock.write()(entries)()
            assert is_held()
        assert (False, 4) == (is_held(), len(entries()))

    def test_a_lock_that_is_lost_before_the_commit_rolls_the_transaction_back(self):
        backend = InMemoryBackend()
        with self.assertRaisesRegex(LockLost, "rolled back"), transaction.atomic():
            Lock("a", on=backend)(write)()
            backend.expire_leases()
        transaction.atomic(write)()
        assert ["written"] == entries()

    def test_catching_the_loss_of_a_lock_does_not_commit_its_writes(self):
        backend = InMemoryBackend()
        with self.assertRaisesRegex(LockLost, "rolled back"), transaction.atomic(), suppress(LockLost), Lock("a", on=backend):
            write()
            backend.expire_leases()
        assert [] == entries()

    def test_without_autocommit_a_lock_waits_for_the_explicit_commit(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        transaction.atomic(Lock("a", on=client)(write))()
        assert is_held()
        transaction.commit()
        assert not is_held()

    def test_a_lock_from_before_the_block_is_held_until_the_commit(self):
        grant = Lock("a", on=client).acquire()
        with transaction.atomic():
            write()
            grant.release()
            assert is_held()
        assert not is_held()

    def test_an_operation_that_cannot_wait_for_the_commit_is_refused(self):
        jobs = Queue("jobs", on=InMemoryBackend())
        jobs.put("job")
        with transaction.atomic():
            with self.assertRaisesRegex(BadRequest, "atomic block"), jobs.get():
                write()
            self.assertRaisesRegex(BadRequest, "atomic block", OncePerPeriod("a", period="1d", timezone="UTC", on=client)(write))
        with jobs.get() as job:
            assert ([], b"job") == (entries(), job.value)

    @skipIf(connection.vendor == "sqlite", "SQLite has no such isolation level")
    def test_a_lock_is_refused_if_the_transaction_might_not_see_the_previous_holder(self):
        from django.db.backends.postgresql.psycopg_any import IsolationLevel  # The two drivers number the levels differently.

        options = {"isolation_level": IsolationLevel.REPEATABLE_READ if connection.vendor == "postgresql" else "repeatable read"}
        with closing(connection), patch.dict(connection.settings_dict["OPTIONS"], options):
            connection.close()
            with transaction.atomic():
                self.assertRaisesRegex(BadRequest, "READ COMMITTED", Lock("a", on=client)(write))
            Lock("a", on=client)(transaction.atomic(write))()
        assert ["written"] == entries()

    @patch("quorate.sync.atomic_blocks.DEADLOCK_S", 0.02)
    def test_a_deadlock_rolls_the_transaction_back(self):
        with ThreadPoolExecutor() as threads, self.assertRaisesRegex(LockLost, "deadlock"), transaction.atomic():
            Lock("a", on=client)(write)()
            threads.submit(Lock("b", on=client)(Lock("a", on=client)(lambda: None)))
            wait_until(lambda: is_held("b"), "the other thread holds its first lock")
            Lock("b", on=client)(write)()
        assert ([], False, False) == (entries(), is_held("a"), is_held("b"))

    @skipIf(connection.vendor != "postgresql", "only PostgreSQL waits for row locks when it commits")
    @patch("quorate.sync.atomic_blocks.DEADLOCK_S", 0.02)
    def test_a_deadlock_in_a_deferred_constraint_rolls_the_transaction_back(self):
        def execute(sql):
            with connection.cursor() as cursor:
                cursor.execute(sql)
                return cursor.rowcount

        def book():
            with closing(connection), transaction.atomic(), Lock("a", on=client):
                execute("INSERT INTO seat SELECT id FROM shop_entry")

        write()
        execute("CREATE TABLE seat (entry bigint REFERENCES shop_entry DEFERRABLE INITIALLY DEFERRED)")
        self.addCleanup(execute, "DROP TABLE seat")
        with ThreadPoolExecutor() as threads, transaction.atomic():
            Entry.objects.select_for_update().get()
            booking = threads.submit(book)
            wait_until(lambda: execute("SELECT FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"), "the commit is blocked")
            Lock("a", on=client)(entries)()
        self.assertRaisesRegex(LockLost, "deadlock", booking.result)
        assert 0 == execute("SELECT * FROM seat")

    def test_a_slow_commit_is_not_mistaken_for_a_deadlock(self):
        def commit_slowly():  # Django calls the replaced method at the start of a commit.
            validate.side_effect = None
            waiting = threads.submit(Lock("a", on=client)(lambda: None))
            wait_until(lambda: waiting.done() or len(contenders(client, "a", "lock")) == 2, "the other thread waits")
            before = jitter.call_count
            wait_until(lambda: waiting.done() or jitter.call_count > before + 2, "deadlock detection has run twice")
            assert not waiting.done()

        with (
            patch("quorate.sync.atomic_blocks.SystemRandom.uniform", return_value=0.002) as jitter,
            patch.object(connection, "validate_no_atomic_block") as validate,
            ThreadPoolExecutor() as threads,
            transaction.atomic(),
        ):
            Lock("a", on=client)(write)()
            validate.side_effect = commit_slowly
        assert validate.side_effect is None

    @skipIf(connection.vendor == "sqlite", "Django does not close an in-memory database")
    def test_a_closed_connection_releases_the_lock(self):
        with transaction.atomic():
            Lock("a", on=client)(write)()
            connection.close()
        assert not is_held()

    @skipIf(connection.vendor == "sqlite", "SQLite has only one writer")
    def test_concurrent_requests_lose_no_update(self):
        def append(_):
            with transaction.atomic():
                with Lock("a", on=client):
                    Entry.objects.update(text=Entry.objects.get().text + "x")
                client.put("rendered", "")
            connection.close()

        Entry.objects.create(text="")
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(append, range(80)))
        assert ["x" * 80] == entries()


class InTestCase(TestCase):
    def test_the_transaction_of_a_test_retains_no_lock(self):
        with transaction.atomic(), Lock("a", on=client):
            write()
        assert not is_held()
