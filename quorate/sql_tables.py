"""Lists Quorate's tables, which the application's metadata does not contain, and keeps Alembic's autogenerate from dropping them.

Invariant: Alembic is used only if the application has imported it.
"""

import sys
from collections.abc import Callable
from functools import cache
from typing import Any

lazy from alembic import util
lazy from alembic.autogenerate import comparators
lazy from alembic.operations.ops import DropTableOp, UpgradeOps

from quorate.inputs.arguments import require
from quorate.logs import application_logger

CONTENTS = {
    "quorate_branches": "the database's identity and the records of its branches",
    "quorate_coordinator": "",
    "quorate_dead_letters": "the dead letters",
    "quorate_inbox": "the ids of the messages that must not be handled again",
    "quorate_outbox": "the unpublished messages",
    "quorate_outbox_claims": "",
    "quorate_results": "the results of the actions of durable sagas",
    "quorate_undo": "the undo records of unfinished transactions",
}
"""The tables of transactions, and what is lost with each. A table with a description has a witness (sql/witnesses.py)."""
LOCK_TABLES = ("quorate_locks", "quorate_lock_tokens", "quorate_runs")
"""The tables of `SqlBackend`."""
TABLES = {*CONTENTS, *(f"{table}_witness" for table, contents in CONTENTS.items() if contents), *LOCK_TABLES}
"""The names that Quorate's tables can have, including witnesses."""


def alembic_filter(include_name: Callable[[Any, Any, Any], bool] | None = None) -> Callable[[str | None, str, Any], bool]:
    """Returns an `include_name` filter that hides Quorate's tables from Alembic's autogenerate, in every schema.

    Args:
        include_name: The application's own `include_name` filter, which decides about all other names.

    Returns:
        The function to pass to Alembic's `context.configure` as `include_name`.

    Raises:
        BadRequest: If `include_name` is not a function.

    Example:
        ```python
        context.configure(connection=connection, target_metadata=metadata, include_name=alembic_filter())
        ```
    """
    require(include_name is None or callable(include_name), "include_name", "a function or None", include_name)

    def is_included(name: str | None, kind: str, parent_names: Any) -> bool:
        return not (kind == "table" and name in TABLES) and (include_name is None or include_name(name, kind, parent_names))

    return is_included


def guard_autogenerate() -> None:
    """Protects the tables without the filter, in an Alembic process that imports the declaration of a database or a `SqlBackend`."""
    if "alembic" in sys.modules:
        _register_comparator()


@cache
def _register_comparator() -> None:
    # Before Alembic 1.18, comparators have no priority and run in the order of their registration.
    options: dict[str, Any] = {"priority": util.DispatchPriority.LAST} if hasattr(util, "DispatchPriority") else {}
    comparators.dispatch_for("schema", **options)(_keep_tables)


def _keep_tables(context: object, upgrade: UpgradeOps, schemas: object) -> Any:
    if kept := {each.table_name for each in upgrade.ops if isinstance(each, DropTableOp)} & TABLES:
        upgrade.ops[:] = [each for each in upgrade.ops if getattr(each, "table_name", None) not in kept]  # This keeps their indexes too.
        application_logger().warning(
            "Quorate's tables were left out of this migration, which would have dropped them; pass "
            "`include_name=quorate.alembic_filter()` to `context.configure`",
            tables=",".join(sorted(kept)),
        )
