"""What the running code may write without its transaction. actions/writes.py grants these rights, and applies them to SQL."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple

from quorate.enclosing import EnclosingTransaction, current_transaction
from quorate.errors import BadRequest, Refused


class WriteOutsideAction(BadRequest):
    """Code inside a global transaction tried to make a change that is not part of it, as on an ordinary connection or with `Client.put`.

    Such a change would survive a rollback. It was not made, and the global transaction will roll back.
    """


class StepWrites:
    """The writes that one attempt of a saga step has made on ordinary connections."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_running = True
        self.writes: dict[object, tuple[str, Callable[[], bool]]] = {}
        self.inner_refusals: list[Refused] = []

    def is_clean(self, error: BaseException) -> bool:
        """Returns False if the attempt may have had an effect, even if the error that has ended it is a refusal."""
        return not self.lasting_write() and all(each is not error for each in self.inner_refusals)

    def record(self, key: object, sql: str, remains: Callable[[], bool] = lambda: True) -> None:
        """Records a write. `remains` returns False once the database has rolled the write back."""
        self.writes[key] = excerpt_of(sql), remains

    def lasting_write(self) -> str:
        """Returns the start of the first write that has been committed or can still be committed, or an empty string if there is none."""
        return next((excerpt for excerpt, remains in list(self.writes.values()) if remains()), "")


def excerpt_of(sql: str) -> str:
    """Returns the first words of a statement, which usually name its table but none of its values."""
    return f"{' '.join(sql.split(maxsplit=3)[:3]):.80} ..."


class Rights(NamedTuple):
    """What the running code may write. These rights apply to one transaction only."""

    transaction: EnclosingTransaction | None = None
    allowed: tuple[object, ...] = ()
    """Database names, Django aliases and Django connections. None stands for every database."""
    step: StepWrites | None = None
    caller: StepWrites | None = None
    """The innermost running step, even if it belongs to another transaction."""


_NO_RIGHTS = Rights()
granted_rights: ContextVar[Rights] = ContextVar("quorate_write_scope", default=_NO_RIGHTS)


def current_rights() -> Rights:
    rights, transaction = granted_rights.get(), current_transaction.get()
    return rights if rights.transaction is transaction else Rights(transaction, caller=rights.caller)
