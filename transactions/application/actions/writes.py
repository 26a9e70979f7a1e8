"""Decides whether a write on an ordinary connection may run inside a global transaction. Django and SQLAlchemy share these rules.

Invariants:

- Such a write runs only if the application has allowed it, or if it belongs to a running saga step. The step's compensation
  undoes the write. A step without a compensation cannot be rolled back at all, so a later failure is reported as a mixed outcome.
- A refused write never reaches the database, and it fails the global transaction even if the application catches the error.
- A step whose write may remain is compensated before its `Refused` reaches the caller. A refused step is never confirmed.
- A refusal speaks only for the action that raised it, and not for a step that has called that action.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, cast, overload

from quorate.errors import BadRequest, Refused
from quorate.logs import application_logger
from quorate.transactions.application.core.current import decided_owner_in_thread, owning_transaction
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.write_rights import (
    Rights,
    StepWrites,
    WriteOutsideAction,
    current_rights,
    excerpt_of,
    granted_rights,
)

Check = Callable[[], bool]

SCHEMA_CHANGE = re.compile(r"(?is)\s*(ALTER|CREATE(?!\s+OR\s+REPLACE\s+TABLE))\b(?!.*(;\s*\S|\b(SELECT|TRUNCATE)\b))")
"""Matches a single CREATE or ALTER statement that neither copies rows nor empties a table."""


class WritePermission:
    """The context manager and decorator that `allow_writes` returns."""

    def __init__(self, target: object) -> None:
        self._target = target
        self._outer: list[Rights] = []

    def __enter__(self) -> None:
        self._outer.append(granted_rights.get())
        rights = current_rights()
        granted_rights.set(rights._replace(allowed=(*rights.allowed, self._target)))

    def __exit__(self, *_: object) -> None:
        # `reset` could unset the variable. The synchronous API copies only set variables to a thread's task, which would stay permitted.
        granted_rights.set(self._outer.pop())

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()

    def __call__[F: Callable[..., object]](self, function: F) -> F:
        def call(*args: object, **kwargs: object) -> Any:
            with WritePermission(self._target):
                return function(*args, **kwargs)

        async def call_and_await(*args: object, **kwargs: object) -> object:
            with WritePermission(self._target):
                return await cast(Any, function)(*args, **kwargs)

        return cast(F, wraps(function)(call_and_await if inspect.iscoroutinefunction(function) else call))


@overload
def allow_writes[F: Callable[..., object]](using: F) -> F: ...


@overload
def allow_writes(using: str | None = None) -> WritePermission: ...


def allow_writes(using: str | Callable[..., object] | None = None) -> object:
    """Allows writes inside the current global transaction that are not part of it. Use it as a context manager or as a decorator.

    The writes commit as they would without Quorate, and **they remain if the global transaction is rolled back**. That suits an audit log.
    Tasks that are created in the block keep the permission. It does not extend to a transaction that begins inside the block.

    Args:
        using: The name of a declared database, or the alias of a Django database. By default, all databases may be written,
            and so may keys, queues and counters.

    Raises:
        BadRequest: If `using` is neither a string nor a function.
    """
    if callable(using):  # Like Django's `transaction.atomic`, the decorator needs no parentheses.
        return WritePermission(None)(using)
    if not isinstance(using, str | None):
        raise BadRequest(f"using must be the name or the alias of a database, got {using!r:.80}")
    return WritePermission(using)


@contextmanager
def running_step(step: StepWrites) -> Iterator[None]:
    """Attributes the writes in the `with` block to a saga step."""
    outer, rights = granted_rights.get(), current_rights()
    granted_rights.set(rights._replace(step=step, caller=step))
    try:
        yield
    except Refused as error:
        if write := step.lasting_write():
            reason = (
                f"step {step.name} raised Refused ({error}) after it had written to a database ({write}), so it must be "
                "compensated. Roll the write back first, or wrap it in `with allow_writes():` if it should remain"
            )
            error.add_note(reason)  # The message stays unchanged, because applications show it to their users.
        raise
    finally:
        step.is_running = False
        granted_rights.set(outer)


def note_inner_refusal(refusal: Refused) -> None:
    """Tells the calling step, if there is one, that an action has raised this refusal."""
    if (caller := granted_rights.get().caller) is not None and caller.is_running:
        caller.inner_refusals.append(refusal)


def admit_inbox_record(message_id: str, name: str) -> None:
    """Refuses an inbox record that commits before the transaction does, unless its id is specific to that transaction."""
    transaction = owning_transaction()
    if transaction is None or transaction.life.gid in str(message_id) or any(each in current_rights().allowed for each in (None, name)):
        return
    if action := next(filter(None, (scope.compensated_action for scope in transaction.life.scopes.enclosing())), ""):
        refusal = WriteOutsideAction(
            f"is_first_delivery cannot be used in {action}, because its record would survive a rollback, and the redelivered message "
            "would be dropped; use `coordinator.begin(idempotency_key=message_id)` instead, or wrap the call in `with allow_writes():` "
            "if the record should remain"
        )
        transaction.life.fail(refusal)
        raise refusal


def current_step() -> StepWrites | None:
    """Returns the saga step to which the calling code belongs."""
    return current_rights().step


def admit_write(
    transaction: ActionHost,
    sql: str,
    name: str,
    *synonyms: object,
    remedy: str,
    only_reads: Check,
    is_temporary: Check,
    decided: Callable[[ActionHost], object] = decided_owner_in_thread,
) -> StepWrites | None:
    """Returns the saga step that must record the write, or None if the write is allowed. Raises WriteOutsideAction otherwise.

    `name` and `synonyms` are the values by which a permission can refer to the connection. `remedy` names the proper place for the write.
    `only_reads` recognizes a call that cannot write, and `is_temporary` a write to a temporary table. Both cost queries, so they are lazy.
    `decided` waits for the decision on behalf of a task that has outlived the block, and returns None if the task is independent.
    """
    rights = current_rights()
    if any(target in rights.allowed for target in (None, name, *synonyms)) or only_reads():
        return None
    if rights.step is not None and rights.step.is_running:
        return rights.step
    if is_temporary() or decided(transaction) is None:
        return None
    if SCHEMA_CHANGE.match(sql):  # No session of the transaction could make this change instead.
        application_logger().warning("a schema change is not part of the transaction", gid=transaction.life.gid, statement=excerpt_of(sql))
        return None
    if not (scopes := transaction.join().life.scopes).is_in_vote:
        scopes.admit()
    refusal = WriteOutsideAction(
        f"this write to database {name!r} is not part of transaction {transaction.life.gid}, so a rollback would not undo it: "
        f"{excerpt_of(sql)} {remedy}, move the write out of the transaction, or wrap it in `with allow_writes():` if it should survive a "
        "rollback or is a call that only reads"
    )
    transaction.life.fail(refusal)
    raise refusal
