"""docs/reference/errors.md has every error that can be imported from quorate, and docs/reference/commands.md every exit code."""

import re
from types import ModuleType

import quorate
from quorate import QuorateError, transactions
from quorate.cli import exits
from quorate.cli.exits import Exit
from tests.support.documentation.pages import page, rows

DEFINITE = {"Yes": True, "**No**": False}


def errors(module: ModuleType) -> dict[str, bool]:
    """Returns the exported errors and whether each is definite."""
    public = [getattr(module, name) for name in module.__all__]
    return {error.__name__: error.definite for error in public if isinstance(error, type) and issubclass(error, QuorateError)}


def test_every_error_is_listed_with_its_definite_flag() -> None:
    of_client, of_transactions = (
        {cells[0].strip("`"): DEFINITE[cells[1]] for cells in rows(part) if cells[0].startswith("`")}
        for part in page("docs/reference/errors.md").split("## Transactions\n")
    )

    assert errors(quorate) == {"QuorateError": True, **of_client}
    assert errors(transactions) == {"Refused": True, **of_transactions}


def test_every_exit_code_is_listed_as_the_commands_define_it() -> None:
    assert exits.__doc__
    defined = re.findall(r"^ *(\d+)  (.+)$", exits.__doc__, re.MULTILINE)
    listed = [(cells[0], cells[1]) for cells in rows(page("docs/reference/commands.md")) if cells[0].isdigit()]

    assert defined == listed
    assert {int(code) for code, _ in listed} == set(Exit) - {Exit.BUG}
