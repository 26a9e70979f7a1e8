"""Runs Quorate's statements on Django's connections."""

import re
from collections.abc import Mapping

from django.db import IntegrityError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper


def insert_unless_present(connection: BaseDatabaseWrapper, statement: str, parameters: Mapping[str, str | int]) -> bool:
    """Inserts a row, and returns False if its key already exists. A duplicate leaves the enclosing atomic block usable.

    The statement has SQLAlchemy's placeholders, such as `:id`.
    """
    statement = re.sub(r":([a-z]+)", r"%(\1)s", statement)
    with transaction.mark_for_rollback_on_error(connection.alias), connection.cursor() as cursor:
        if connection.vendor != "mysql":
            cursor.execute(f"{statement} ON CONFLICT DO NOTHING", parameters)
            return bool(cursor.rowcount == 1)
        try:
            cursor.execute(statement, parameters)
        except IntegrityError:  # MariaDB and MySQL roll back only the statement.
            return False
        return True
