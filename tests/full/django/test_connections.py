"""Quorate's own connections reach what Django's reach, or refuse to start."""

from secrets import token_hex

import pytest

from tests.support.databases import mariadb, postgresql
from tests.support.django.project import Project, only, project

__all__ = ["mariadb", "postgresql", "project"]

PUBLISH = """
outbox.send("orders", 7)
with run_worker():
    wait_until(entries)
"""
CHANGE_SEARCH_PATH = """
from django.db.backends.signals import connection_created
from django.core.management import call_command
connection_created.connect(lambda connection, **_: connection.cursor().execute("SET search_path = tenant"), weak=False)
call_command("migrate", verbosity=0)
"""


@only("postgresql")
def test_the_search_path_and_the_role_are_those_of_django(project: Project) -> None:
    owner, login = f"owner_{token_hex(4)}", f"login_{token_hex(4)}"
    project.sql(f"CREATE ROLE {owner}", f"CREATE USER {login} NOINHERIT IN ROLE {owner}", f"CREATE SCHEMA tenant AUTHORIZATION {owner}")
    options = {"options": "-c search_path=tenant", "assume_role": owner, "sslmode": "disable", "isolation_level": 3}
    project.database.update(USER=login, HOST="127.0.0.1,127.0.0.1", OPTIONS={**options, "server_side_binding": True})
    project.manage("migrate")
    project.python(PUBLISH)

    assert [("orders 7",)] == project.sql("SELECT text FROM tenant.shop_entry")


@only("postgresql")
def test_a_schema_that_only_django_reaches_is_refused_until_a_url_leads_there(project: Project) -> None:
    project.sql("CREATE SCHEMA tenant")
    output = project.python(CHANGE_SEARCH_PATH + PUBLISH, code=1)
    assert ".tenant, but Quorate's own reaches" in output
    assert [] == project.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")

    project.quorate["DATABASES"]["default"]["URL"] = f"{project.url}?options=-c%20search_path%3Dtenant"
    project.python(CHANGE_SEARCH_PATH + PUBLISH)


@only("mariadb")
def test_a_socket_and_an_option_file_are_used(project: Project) -> None:
    user = f"u{token_hex(4)}"
    project.sql(f"CREATE USER {user}@localhost IDENTIFIED BY 'secret'", f"GRANT ALL ON {project.database['NAME']}.* TO {user}@localhost")
    (project.folder / "my.cnf").write_text(f"[client]\nuser = {user}\npassword = secret\n")
    options = {"read_default_file": "my.cnf", "init_command": "SET sql_mode = 'STRICT_TRANS_TABLES'", "connect_timeout": 5}
    project.database.update(USER="", PASSWORD="", HOST=str(project.server.folder / "socket"), OPTIONS=options)
    project.manage("migrate")
    project.python(PUBLISH)


@only("mariadb")
def test_required_encryption_is_not_dropped(project: Project) -> None:
    project.manage("migrate")
    program = """
        from quorate.django.configuration import DatabaseSettings
        from quorate.django.engines import engine_for
        from quorate.sync.bridge.calls import run
        connection.settings_dict["OPTIONS"]["ssl_mode"] = "VERIFY_IDENTITY"
        run(engine_for(DatabaseSettings("default", None, None)).connect().start)
    """
    assert "sqlalchemy.exc.OperationalError" in project.python(program, code=1)


@only("sqlite")
def test_a_file_uri_is_understood(project: Project) -> None:
    project.database.update(NAME="file:shop.db?mode=rwc", OPTIONS={"timeout": 20})
    project.manage("migrate")
    project.python(PUBLISH)


@only("postgresql")
@pytest.mark.parametrize("is_patched", [False, True], ids=["threads", "gevent"])
def test_a_worker_thread_closes_its_persistent_connection_when_it_ends(project: Project, is_patched: bool, monkeypatch) -> None:
    if is_patched:
        (project.folder / "sitecustomize.py").write_text("from gevent import monkey; monkey.patch_all()")
        monkeypatch.setenv("PYTHONPATH", str(project.folder))
    project.database["CONN_MAX_AGE"] = None
    program = """
        from django.db import connections
        from quorate.sync.bridge import calls, threads

        def connect():
            connections["default"].ensure_connection()
            return connections["default"].connection

        threads.IDLE_S = 0.05
        opened = calls.run(lambda: calls.call_in_thread(connect, in_worker=True))
        wait_until(lambda: opened.closed, "the connection is closed")
    """
    project.python(program)


IN_WORKER = """
from django.db import connections
from quorate.django import threads
from quorate.sync.bridge import calls, runtime

def query():
    with transaction.atomic():
        Entry.objects.count()
        return connection.connection

def in_worker():
    wait_until(lambda: runtime.current_runtime().threads._idle or not started, "the worker is idle")
    started.append(calls.run(lambda: calls.call_in_thread(query, in_worker=True)))
    return started[-1]

started = []
calls.run_on_loop(lambda: None)
"""


@only("postgresql")
def test_a_worker_thread_keeps_its_connection_by_default_until_it_is_lost_or_old(project: Project) -> None:
    project.manage("migrate")
    program = """
first = in_worker()
assert first is in_worker() is in_worker()

with connection.cursor() as cursor:
    cursor.execute(f"SELECT pg_terminate_backend({first.info.backend_pid}, 60000)")
assert first is not in_worker()

threads.close_idle_connections()
threads.CONNECTION_AGE_S_MAX = 0
assert in_worker() is not in_worker()
"""
    project.python(IN_WORKER + "threads.CONNECTION_AGE_S_MAX = 600" + program)


@only("postgresql", "mariadb")
def test_a_call_in_a_worker_thread_inherits_no_transaction_and_no_setting_from_an_earlier_one(project: Project) -> None:
    project.manage("migrate")
    program = """
from django.db.backends.signals import connection_created

def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchone()[0]

def run(function):
    global query
    query = function
    return in_worker()

is_mysql = connection.vendor == "mysql"
write, read = ("SET @mood = '{}'", "SELECT @mood") if is_mysql else ("SET shop.mood = '{}'", "SHOW shop.mood")
connection_created.connect(set_up := lambda **_: execute(write.format("new")))
run(lambda: execute(write.format("left over")))
assert "new" == run(lambda: execute(read))

run(lambda: execute("BEGIN"))
run(lambda: Entry.objects.create(text="kept"))
assert ["kept"] == [entry.text for entry in Entry.objects.all()]
"""
    project.python(IN_WORKER + program)


@only("postgresql")
def test_the_kept_connections_of_worker_threads_are_closed_at_exit(project: Project) -> None:
    project.manage("migrate")
    program = "kept = in_worker(); close = kept.close; kept.close = lambda: (close(), os.write(1, b'closed')); os.write(1, b'open, ')"

    assert "open, closed" in project.python(IN_WORKER + program)


@only("postgresql")
def test_a_worker_thread_returns_a_pooled_connection_after_each_call(project: Project) -> None:
    project.manage("migrate")
    program = """
from unittest.mock import Mock

def borrow():
    query()
    connection.settings_dict["OPTIONS"]["pool"] = True  # Django's pool is in another package, and `close` returns a connection to it.
    connections["default"].close = close

close = Mock()
calls.run(lambda: calls.call_in_thread(borrow, in_worker=True))
close.assert_called_once()
"""
    project.python(IN_WORKER + program)
