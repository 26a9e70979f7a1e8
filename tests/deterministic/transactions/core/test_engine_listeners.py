"""Databases that share an engine install their SQLAlchemy listeners once, so that no statement is recorded twice."""

from sqlalchemy.ext.asyncio import create_async_engine

from quorate.transactions.application.api.write_guard import guard_engines
from quorate.transactions.application.at.resource_manager import ATDatabase


def test_a_second_database_on_an_engine_adds_no_listener() -> None:
    engine = create_async_engine("sqlite+aiosqlite://")
    of_dialect, of_engine = engine.sync_engine.dialect.dispatch, engine.sync_engine.dispatch

    def listener_counts() -> list[int]:
        return [len(listeners) for listeners in (of_dialect.do_execute, of_engine.before_cursor_execute, of_engine.begin)]

    guard_engines()  # Its listener is shared by all engines of the process.
    ATDatabase("first", engine)
    after_first = listener_counts()
    guard_engines()
    ATDatabase("second", engine)

    assert [2, 1, 2] == after_first == listener_counts()
