"""The undocumented members of psycopg that Quorate reads. A release that removes one causes an AttributeError or an ImportError.

Relies on internals of psycopg: the name of `waiting.wait`, to warn that the driver blocks gevent. After a change: `AttributeError`. Tested
by tests/integration/transactions/sql/test_library_internals.py.
"""

lazy from psycopg import waiting


def waits_in_c() -> bool:
    """Returns True if psycopg waits for the server in C code, which gevent cannot patch. psycopg decides that when it is imported."""
    return bool(waiting.wait.__name__ == "wait_c")  # type: ignore[attr-defined]
