"""Intercepts the statements that SQLAlchemy sends to the driver, and runs them through the transaction's `Recorder` instead."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.engine.interfaces import ExecuteStyle
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine
from sqlalchemy.pool import PoolProxiedConnection

from quorate.transactions.application.at.recorder import Recorder
from quorate.transactions.application.at.sql import Result
from quorate.transactions.application.sql.cursors import BufferedCursor
from quorate.transactions.application.sql.open_transaction import transaction_of


class BatchContext(DefaultExecutionContext):
    """The execution context of a batched INSERT ("insertmanyvalues"). It uses a `BufferedCursor` from the start.

    The cursor cannot be replaced later, because SQLAlchemy keeps reading the results of a batched INSERT from the initial cursor.
    """

    def create_cursor(self) -> Any:
        is_batch = self.execute_style is ExecuteStyle.INSERTMANYVALUES
        return BufferedCursor() if is_batch and _recorder_of(self.root_connection) is not None else super().create_cursor()


@cache
def _with_batches(context_class: type) -> type:
    return context_class if issubclass(context_class, BatchContext) else type(context_class.__name__, (BatchContext, context_class), {})


class AuditedConnection(AsyncConnection):
    """The connection of an AT session. Writes on the raw driver connection, such as COPY, bypass the recorder and must be detected."""

    __slots__ = ()

    async def get_raw_connection(self) -> PoolProxiedConnection:
        if self.sync_connection is not None and (recorder := _recorder_of(self.sync_connection)) is not None:
            await self.run_sync(lambda _: recorder.watch_driver())
        return await super().get_raw_connection()


def install(engine: AsyncEngine) -> None:
    """Installs listeners that route each of the engine's statements to the connection's recorder, if the connection has one.

    This function is idempotent.
    """
    # `listen` ignores duplicates. Do not guard it with `event.contains`, which is keyed by `id(engine)`. While the ORM's statement cache
    # keeps the dialect of a garbage-collected engine alive, that function still finds the old listeners for a new engine with the same id.
    # Writes would then commit without being recorded.
    for name, listener in _LISTENERS.items():
        event.listen(engine.sync_engine, name, listener)
    context_class: type = engine.dialect.execution_ctx_cls
    engine.dialect.execution_ctx_cls = _with_batches(context_class)


def _recorder_of(connection: Connection) -> Recorder | None:
    transaction = transaction_of(connection)
    return transaction.recorder if transaction is not None and isinstance(transaction.recorder, Recorder) else None


def _intercept(context: Any, run: Callable[[Recorder], Result | None]) -> bool:
    """Runs a statement through the recorder. Returns False if SQLAlchemy should execute the statement itself."""
    if (recorder := _recorder_of(context.root_connection)) is None or (result := run(recorder)) is None:
        return False
    if not isinstance(context.cursor, BufferedCursor):
        context.cursor.close()
        context.cursor = BufferedCursor()
    cursor = context.cursor
    cursor.description, cursor.rows = result.description, deque(result.rows)
    cursor.rowcount, cursor.lastrowid = result.rowcount, result.lastrowid
    return True


def _on_execute(cursor: object, text: str, parameters: Any, context: Any) -> bool:
    return _intercept(context, lambda recorder: recorder.run(text, parameters))


def _on_execute_many(cursor: object, text: str, parameters: Sequence[Any], context: Any) -> bool:
    return _intercept(context, lambda recorder: recorder.run_many(text, parameters))


def _on_execute_without_parameters(cursor: object, text: str, context: Any) -> bool:
    return _intercept(context, lambda recorder: recorder.run(text, None))


_LISTENERS: dict[str, Callable[..., bool]] = {
    "do_execute": _on_execute,
    "do_executemany": _on_execute_many,
    "do_execute_no_params": _on_execute_without_parameters,
}
