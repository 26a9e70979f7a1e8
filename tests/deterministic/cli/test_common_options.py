"""`common_options` declares the options that commands share, and delivers their values in the Invocation."""

import pytest
import typer

from quorate.cli.dispatch import root_application
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options


def invoked(line: str) -> list[tuple[str, str | None, str | None, float, bool]]:
    app, group, calls = root_application(), typer.Typer(invoke_without_command=True), []

    def note(name: str, invocation: Invocation) -> None:
        calls.append((name, invocation.endpoints, invocation.data, invocation.timeout, invocation.json))

    @group.callback()
    @common_options()
    def outer(invocation: Invocation) -> None:
        note("outer", invocation)

    @group.command()
    @common_options(data=False, timeout=30)
    def inner(invocation: Invocation, name: str = "inner") -> None:
        note(name, invocation)

    app.add_typer(group, name="outer")
    with pytest.raises(SystemExit):
        app(args=line.split(), obj=Invocation(environment={}))
    return calls


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("outer", [("outer", None, None, 5, False)]),
        ("-e a:1 outer --timeout 1m --json", [("outer", "a:1", None, 60, True)]),
        ("-e a:1 outer -d here", [("outer", None, "here", 5, False)]),
        ("outer inner --name x", [("x", None, None, 30, False)]),
        ("-e a:1 outer -e b:1 inner", [("inner", "b:1", None, 30, False)]),
        ("outer -e b:1 inner -e c:1", [("inner", "c:1", None, 30, False)]),
        ("outer inner --data here", []),
    ],
)
def test_only_the_last_command_runs_with_the_cluster_that_is_named_nearest_to_it(line: str, expected: list) -> None:
    assert expected == invoked(line)
