"""Writes inside a global transaction."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from io import StringIO
from itertools import product
from tempfile import TemporaryDirectory
from unittest import skipUnless

from asgiref.sync import async_to_sync
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import IntegrityError, connection, connections, transaction
from django.test import override_settings
from shop.actions import announce, book, hold, hooks, reserve
from shop.models import Entry, entries

from cases.actions import ActionCase, fail
from quorate.django import WriteOutsideAction, allow_writes, coordinator, outbox
from quorate.django.guard import _guard
from quorate.sync.transactions import Outcome, Refused, RolledBack
from quorate.transactions import Coordinator


async def create_asynchronously() -> None:
    await Entry.objects.acreate(text="stray")


def decline() -> None:
    raise Refused("declined")


class Guard(ActionCase):
    databases = {"default", "other"}

    def test_each_kind_of_write_is_refused_and_fails_the_transaction(self):
        kept = Entry.objects.create(text="kept")
        writes = {
            "create": lambda: Entry.objects.create(text="stray"),
            "other database": lambda: Entry.objects.using("other").create(text="stray"),
            "update": lambda: Entry.objects.update(text="stray"),
            "delete": lambda: Entry.objects.all().delete(),
            "bulk_create": lambda: Entry.objects.bulk_create([Entry(text="stray")]),
            "bulk_update": lambda: Entry.objects.bulk_update([Entry(id=kept.id, text="stray")], ["text"]),
            "asynchronous": async_to_sync(create_asynchronously),
            "raw": lambda: connection.cursor().execute("/* SELECT */ delete from shop_entry"),
            "executemany": lambda: connection.cursor().executemany("INSERT INTO shop_entry (text) VALUES (%s)", [["stray"]]),
            "CTE": lambda: connection.cursor().execute("WITH gone AS (DELETE FROM shop_entry RETURNING id) SELECT * FROM gone"),
            "outbox": lambda: outbox.send("orders", 1),
        }
        for name, write in writes.items():
            with self.subTest(name), self.assertRaises(RolledBack), coordinator.begin(), self.assertRaises(WriteOutsideAction):
                write()

        assert (["kept"], [], []) == (entries(), entries("other"), outbox.pending())

    def test_a_transaction_cannot_begin_without_the_application_that_installs_the_guard(self):
        uninstalled = self.modify_settings(INSTALLED_APPS={"remove": "quorate.django"})
        with uninstalled, self.assertRaisesMessage(ImproperlyConfigured, '"quorate.django" is not in INSTALLED_APPS'):
            coordinator.begin()

    def test_reads_are_allowed(self):
        Entry.objects.create(text="DELETE FROM")
        with coordinator.begin(), transaction.atomic(), transaction.atomic():
            assert 1 == len(Entry.objects.select_for_update().filter(text="DELETE FROM"))
            assert 1 == len(list(Entry.objects.iterator()))
            assert not Entry.objects.get_or_create(text="DELETE FROM")[1]
            assert Entry.objects.explain()

    @skipUnless(connection.vendor == "postgresql", "only psycopg composes statements")
    def test_a_composed_statement_is_checked(self):
        from django.db.backends.postgresql.psycopg_any import sql

        with self.assertRaises(WriteOutsideAction), coordinator.begin():
            connection.cursor().execute(sql.SQL("SELECT 1 FROM {}").format(sql.Identifier("shop_entry")))
            connection.cursor().execute(sql.SQL("DELETE FROM {}").format(sql.Identifier("shop_entry")))

    def test_an_allowed_write_survives_the_rollback(self):
        with self.assertRaises(ValueError), coordinator.begin(), allow_writes():
            Entry.objects.create(text="audit")
            fail()

        assert ["audit"] == entries()

    def test_the_decorator_works_with_and_without_parentheses(self):
        def audit(text):
            Entry.objects.create(text=text)

        with coordinator.begin():
            allow_writes(audit)("without")
            allow_writes()(audit)("with")

        assert ["without", "with"] == entries()

    def test_a_permission_covers_neither_later_writes_nor_a_later_transaction(self):
        with self.assertRaises(WriteOutsideAction), allow_writes(), coordinator.begin():
            reserve("a")
            Entry.objects.create(text="stray")

        assert ["try a", "cancel a"] == entries()

    def test_an_action_cannot_write_to_another_database(self):
        hooks["try"] = lambda: Entry.objects.using("other").create(text="stray")
        with self.assertRaises(WriteOutsideAction), coordinator.begin():
            reserve("a")

        assert ([], []) == (entries(), entries("other"))

    def test_an_action_cannot_write_on_the_connection_of_another_thread(self):
        def write():
            try:
                Entry.objects.create(text="stray")
            finally:
                connection.close()

        hooks["try"] = lambda: pool.submit(copy_context().run, write).result()
        with ThreadPoolExecutor(1) as pool, self.assertRaises(WriteOutsideAction), coordinator.begin():
            reserve("a")

        assert [] == entries()

    def test_a_last_step_without_a_compensation_can_write(self):
        with coordinator.begin() as tx:
            announce("a")

        assert (Outcome.COMMITTED, ["announce a"]) == (tx.outcome, entries())

    def test_a_step_that_is_refused_after_a_write_is_compensated(self):
        def commit_and_decline():
            with transaction.atomic():
                Entry.objects.create(text="atomic")
            decline()

        for expected, hook in (["stray"], lambda: (Entry.objects.create(text="stray"), decline())), (["atomic"], commit_and_decline):
            Entry.objects.all().delete()
            hooks["hold"] = hook
            with self.assertRaises(Refused) as caught, coordinator.begin():
                hold()

            assert "after it had written" in caught.exception.__notes__[0]
            assert [*expected, "release"] == entries()

    def test_an_alternative_can_follow_a_step_that_is_refused_after_a_write(self):
        hooks["hold"] = lambda: (Entry.objects.create(text="log"), decline())
        with coordinator.begin() as tx:
            with self.assertRaises(Refused):
                hold()
            book("b")

        assert (Outcome.COMMITTED, ["log", "release", "book b"]) == (tx.outcome, entries())

    def test_a_step_that_is_refused_without_a_lasting_write_has_no_effect(self):
        def attempt():
            Entry.objects.filter(text="missing").update(text="stray")
            with transaction.atomic(), suppress(Refused), transaction.atomic():
                Entry.objects.create(text="savepoint")
                decline()
            with transaction.atomic():
                Entry.objects.create(text="atomic")
                decline()

        hooks["hold"] = attempt
        with self.assertRaises(Refused), coordinator.begin():
            hold()
        with coordinator.begin() as tx:
            with self.assertRaises(Refused):
                hold()
            book("b")

        assert (Outcome.COMMITTED, ["book b"]) == (tx.outcome, entries())

    @override_settings(CACHES={"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "shop_cache"}})
    def test_a_database_cache_is_outside_the_transaction(self):
        call_command("createcachetable")
        self.addCleanup(lambda: connection.cursor().execute("DROP TABLE shop_cache"))
        cache.set("expired", 1, timeout=-60)
        cache.set("stale", 2)
        with coordinator.begin():
            assert {"stale": 2} == cache.get_many(["expired", "stale"])
            assert cache.delete("stale")
            cache.clear()
        hooks["hold"] = lambda: (cache.incr("count"), decline())
        with coordinator.begin() as tx:
            cache.set("count", 3)
            with self.assertRaises(Refused):
                hold()

        assert (Outcome.COMMITTED, 4) == (tx.outcome, cache.get("count"))
        with self.assertRaises(Refused), coordinator.begin():
            hold()
        assert [] == entries()

    def test_the_methods_that_bypass_execute_are_checked(self):
        Entry.objects.create(text="kept")
        writes = {
            "executescript": lambda method: method("DELETE FROM shop_entry"),
            "stream": lambda method: list(method(query="DELETE FROM shop_entry RETURNING id")),
            "copy": lambda method: method("COPY shop_entry (text) FROM STDIN"),
            "copy_expert": lambda method: method("COPY shop_entry (text) FROM STDIN", StringIO("stray")),
            "copy_from": lambda method: method(StringIO("stray"), "shop_entry", columns=["text"]),
            **({"callproc": lambda method: method("restock")} if connection.vendor == "mysql" else {}),
        }
        for is_debugging, (name, write) in product((False, True), writes.items()):
            with self.settings(DEBUG=is_debugging), connection.cursor() as cursor:
                if hasattr(cursor.cursor, name):
                    with self.subTest(name), self.assertRaises(WriteOutsideAction), coordinator.begin():
                        write(getattr(cursor, name))
        with coordinator.begin(), connection.cursor() as cursor:
            if hasattr(cursor, "stream"):
                assert [("kept",)] == list(cursor.stream("SELECT text FROM shop_entry"))
                with cursor.copy("COPY shop_entry (text) TO STDOUT") as copy:
                    assert [("kept",)] == list(copy.rows())

        assert ["kept"] == entries()

    @skipUnless(connection.vendor != "sqlite", "SQLite has no procedures")
    def test_a_procedure_that_only_reads_can_be_called(self):
        is_mysql = connection.vendor == "mysql"
        connection.cursor().execute("CREATE PROCEDURE report() " + ("SELECT 1" if is_mysql else "LANGUAGE sql AS 'SELECT 1'"))
        self.addCleanup(lambda: connection.cursor().execute("DROP PROCEDURE report"))
        with coordinator.begin(), connection.cursor() as cursor:
            cursor.execute("CALL report()")
            if is_mysql:
                cursor.callproc("report")
                assert (1,) == cursor.fetchone()

    @skipUnless(connection.vendor == "postgresql", "elsewhere, callproc calls a procedure")
    def test_a_function_can_be_called_with_callproc_unless_it_writes(self):
        connection.cursor().execute("CREATE FUNCTION wipe() RETURNS void LANGUAGE sql AS 'DELETE FROM shop_entry'")
        self.addCleanup(lambda: connection.cursor().execute("DROP FUNCTION wipe"))
        with coordinator.begin():
            connection.cursor().callproc("now")
        with self.assertRaises(WriteOutsideAction), coordinator.begin():
            connection.cursor().callproc("wipe")

    @skipUnless(connection.vendor == "sqlite", "the trigger has SQLite's syntax")
    def test_a_refused_step_is_compensated_after_a_write_that_the_driver_does_not_report(self):
        def insert_twice():
            with suppress(IntegrityError):
                cursor.executemany("INSERT INTO shop_entry (id, text) VALUES (%s, 'stray')", [(1,), (1,)])

        cursor = connection.cursor()
        cursor.execute("CREATE VIEW front AS SELECT text FROM shop_entry")
        self.addCleanup(cursor.execute, "DROP VIEW front")
        cursor.execute("CREATE TRIGGER redirect INSTEAD OF INSERT ON front BEGIN INSERT INTO shop_entry (text) VALUES (new.text); END")
        for write in insert_twice, lambda: cursor.execute("INSERT INTO front VALUES ('stray')"):
            Entry.objects.all().delete()
            hooks["hold"] = lambda write=write: (write(), decline())
            with self.assertRaises(Refused), coordinator.begin():
                hold()

            assert ["stray", "release"] == entries()

    def test_a_temporary_table_can_be_written(self):
        with coordinator.begin(), connection.cursor() as cursor:
            for statement in "CREATE TEMPORARY TABLE picked (id INT)", "INSERT INTO picked VALUES (1)", "DROP TABLE picked":
                cursor.execute(statement)

    def test_the_guard_outlives_a_wrapper_inside_which_the_connection_was_opened(self):
        fresh = connections.create_connection("default")
        with fresh.execute_wrapper(lambda execute, *arguments: execute(*arguments)):
            fresh.connect()
        fresh.close()

        assert [_guard] == fresh.execute_wrappers

    def test_the_asynchronous_orm_is_refused_in_an_asyncio_transaction(self):
        async def write(data):
            async with Coordinator(data=data, service="shop") as other, other.begin():
                with suppress(WriteOutsideAction):
                    await Entry.objects.acreate(text="stray")

        with TemporaryDirectory() as data, self.assertRaises(RolledBack):
            async_to_sync(write)(data)

        assert [] == entries()
