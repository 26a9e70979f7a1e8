"""Every operation of the API reference has a row in the table that says what it does inside a transaction."""

import inspect
from pkgutil import resolve_name

from tests.support.compatibility import listed_names
from tests.support.sync_parity import public_members
from tests.support.transactions.operations.table import NOT_CALLED, ROWS, names_in

OTHER_PAGES = ("cluster", "engines", "exceptions", "services", "testing")
"""The pages of the API reference whose names do not serve an application's requests."""
ENTRIES = {"__aenter__": "__aenter__", "__enter__": "__aenter__", "__aiter__": "__aiter__", "__iter__": "__aiter__", "__call__": "__call__"}
"""The special methods that begin an operation, with their names in the asyncio API."""


def documented_operations() -> set[str]:
    operations = set()
    for qualified in listed_names(without_pages=OTHER_PAGES):
        value = resolve_name(qualified)
        name = "django." * qualified.startswith("quorate.django.") + qualified.rpartition(".")[2]
        if not inspect.isclass(value):
            operations.add(name)
            continue
        for member in public_members(value):
            is_own = any(member in vars(base) for base in value.__mro__ if base.__module__.startswith("quorate"))
            if is_own and inspect.isroutine(inspect.getattr_static(value, member, None)) and (member[0] != "_" or member in ENTRIES):
                operations.add(f"{name}.{ENTRIES.get(member, member)}")
    return operations


def test_each_documented_operation_has_a_row_and_each_row_names_an_operation():
    listed = set().union(*(names_in(row.operations) for row in ROWS), *map(names_in, NOT_CALLED.values()))
    documented = documented_operations()

    assert set() == {each for each in documented if each not in listed and each.rpartition(".")[0] not in listed}
    assert set() == listed - documented - {each.rpartition(".")[0] for each in documented}
