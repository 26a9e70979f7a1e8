"""Replaces an engine's pooled connections after a read-only error, because a switchover leaves them open on the old primary.

Invariant: a connection is replaced only when it is checked out. The error may come from a transaction that the application made read-only
on purpose, so no transaction in progress is disturbed.
"""

import math
from weakref import WeakKeyDictionary

from sqlalchemy import event
from sqlalchemy.engine import Engine, ExceptionContext
from sqlalchemy.exc import DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry

from quorate.clock import monotonic
from quorate.transactions.application.sql.dialect import Dialect, Failure

RENEWAL_INTERVAL_S_MIN = 1.0
"""The minimum time between two renewals, so that a server that stays read-only is not flooded with new connections."""
RENEWED_AT = "quorate_renewed_at"
"""The key under which a connection's `info` stores the time of the last renewal before its first use."""


class PoolRenewal:
    def __init__(self, engine: Engine, dialect: Dialect) -> None:
        self._dialect = dialect
        self._renewed_at = -math.inf
        if dialect.has_replicas:
            event.listen(engine, "handle_error", self._on_error)
            event.listen(engine, "checkout", self._on_checkout)

    def renew(self) -> None:
        if (now := monotonic()) >= self._renewed_at + RENEWAL_INTERVAL_S_MIN:
            self._renewed_at = now

    def _on_error(self, context: ExceptionContext) -> None:
        if self._dialect.failure(context.original_exception) is Failure.READ_ONLY:
            self.renew()

    def _on_checkout(self, connection: object, entry: ConnectionPoolEntry, proxy: object) -> None:
        renewed_at = self._renewed_at
        if entry.info.setdefault(RENEWED_AT, renewed_at) != renewed_at:
            raise DisconnectionError("this connection may lead to a server that has become read-only")


_renewals: WeakKeyDictionary[object, PoolRenewal] = WeakKeyDictionary()
"""The renewals by SQLAlchemy's dialect object, which the engines that share a pool also share."""


def renewal_of(engine: Engine, dialect: Dialect) -> PoolRenewal:
    """Returns the engine's renewal. From the first call on, it reacts to the errors of statements that SQLAlchemy runs."""
    if engine.dialect not in _renewals:
        _renewals[engine.dialect] = PoolRenewal(engine, dialect)
    return _renewals[engine.dialect]
