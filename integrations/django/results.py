"""The table `quorate_results`, as seen through a Django connection. See transactions/application/sql/results.py.

Invariant: only the actions that a durable saga calls use the table, so a project without durable sagas does not need its migration.
"""

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper
from quorate.errors import BadRequest
from quorate.sql_engines import first_line
from quorate.transactions.application.sql.dialect import Failure
from quorate.transactions.application.sql.urls import DIALECTS
from quorate.transactions.model.resources import BranchId

REMEDIES = {Failure.MISSING: "run `manage.py migrate --database {}`", Failure.FORBIDDEN: "grant SELECT, INSERT and DELETE on it"}


def read_result(connection: BaseDatabaseWrapper, branch: BranchId) -> bytes:
    select = f"SELECT value FROM quorate_results WHERE gid = %s AND branch = %s{DIALECTS[connection.vendor].without_snapshot}"
    return _execute(connection, select, branch.gid, branch.branch)


def check_table(connection: BaseDatabaseWrapper) -> None:
    _execute(connection, "SELECT value FROM quorate_results WHERE 1 = 0")


def store_result(connection: BaseDatabaseWrapper, branch: BranchId, value: bytes) -> None:
    if value:
        _execute(connection, "INSERT INTO quorate_results (gid, branch, value) VALUES (%s, %s, %s)", branch.gid, branch.branch, value)


def _execute(connection: BaseDatabaseWrapper, statement: str, *parameters: str | bytes) -> bytes:
    """Returns the selected value, if there is one. Raises BadRequest, which makes the run stuck, if the table cannot be used."""
    try:
        with connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            return bytes(found[0]) if cursor.description and (found := cursor.fetchone()) else b""
    except Error as error:
        if (remedy := REMEDIES.get(DIALECTS[connection.vendor].failure(error.__cause__ or error))) is None:
            raise
        problem = f"durable sagas need the table quorate_results in database {connection.alias!r} ({first_line(error)})"
        raise BadRequest(f"{problem}; {remedy.format(connection.alias)}") from None
