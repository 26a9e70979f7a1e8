"""The options and the help of `quorate transactions run`."""

import shlex
from collections.abc import Sequence
from typing import Annotated

import typer

from quorate.cli.exits import ExitWith
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.transactions.run.plan import CrashPoint, Mode, Plan
lazy from quorate.cli.transactions.run.execution import Execution

FAULT_OPTIONS = ("--vote-no", "--crash-at", "--recover")
Values = list[str] | None


def _repeated(flag: str, metavar: str, text: str) -> object:
    return typer.Option(flag, metavar=metavar, help=text, show_default=False, rich_help_panel="Participants (repeatable)")


def _fault(flag: str, metavar: str, text: str) -> object:
    return typer.Option(flag, metavar=metavar, help=text, show_default=False, rich_help_panel="Failures")


@common_options()
def run(
    invocation: Invocation,
    mode: Annotated[Mode, typer.Option("--mode", metavar="MODE", show_default=False, help="The protocol: `2pc`, `3pc`, `tcc` or `saga`.")],
    demo: Annotated[
        bool, typer.Option("--demo", help="Transfer money between two temporary accounts, `alice` and `bob`, which need no other server.")
    ] = False,
    put: Annotated[Values, _repeated("--put", "KEY=VALUE", "Set a key (2pc, 3pc).")] = None,
    delete: Annotated[Values, _repeated("--delete", "KEY", "Delete a key (2pc, 3pc).")] = None,
    expect: Annotated[Values, _repeated("--expect", "KEY=VALUE", "Commit only if the key has this value (2pc, 3pc).")] = None,
    database: Annotated[Values, _repeated("--database", "NAME=URL", "Declare a database.")] = None,
    service: Annotated[Values, _repeated("--service", "NAME=URL", "Declare an HTTP service (2pc, tcc, saga).")] = None,
    do: Annotated[Values, _repeated("--do", "NAME=WORK", "An SQL statement for a database, or the JSON to post to a service.")] = None,
    check: Annotated[Values, _repeated("--check", "NAME=SQL", "A query that must return true before anything is locked (3pc).")] = None,
    confirm: Annotated[Values, _repeated("--confirm", "NAME=SQL", "A statement that uses a database's reservation (tcc).")] = None,
    cancel: Annotated[Values, _repeated("--cancel", "NAME=SQL", "A statement that undoes a database's work (tcc, saga).")] = None,
    vote_no: Annotated[str | None, _fault("--vote-no", "NAME", "Make this database, service, group or account vote no.")] = None,
    crash_at: Annotated[
        CrashPoint | None,
        _fault("--crash-at", "PHASE", "Exit without any cleanup at `first-vote`, `before-decision` or `after-decision`."),
    ] = None,
    recover: Annotated[
        str | None, _fault("--recover", "GID", "Finish the transaction that a run with the same participants left, and show its recovery.")
    ] = None,
    deadline: Annotated[
        float,
        typer.Option(
            "--deadline",
            metavar="SECONDS",
            min=0.01,
            max=3600,
            help="The time allowed for reaching a decision, and again for waiting until all participants have followed it.",
        ),
    ] = 30.0,
) -> None:
    """Run one distributed transaction through the cluster's coordinator, and print each phase as it happens.

    Participants work in the order of their `--do` options. Write `GROUP:KEY` for a key in another group, and `:KEY` if the key itself
    contains a colon. Pass a URL that contains a password as `env:VARIABLE` or `file:PATH`.

    The exit code is 0 after a commit, 1 after a rollback, 4 if the transaction is unfinished or mixed, and 137 after `--crash-at`.

    Examples:

    - `quorate transactions run --mode 3pc --demo`
    - `quorate transactions run --mode saga --demo --vote-no bob`
    - `quorate transactions run --mode tcc --demo --crash-at after-decision`
    - `quorate transactions run --mode 2pc --put paid/7=yes --database bank=env:BANK --do "bank=UPDATE account SET balance = balance - 5"`
    - `quorate transactions run --mode tcc --service stock=http://localhost:8080/reserve --do 'stock={"n": 3}'`
    """
    plan = Plan(invocation, mode, is_demo=demo, deadline_s=deadline)
    plan.add_keys(put=put or [], delete=delete or [], expect=expect or [])
    plan.add_servers(databases=database or [], services=service or [], do=do or [])
    plan.add_statements(check=check or [], confirm=confirm or [], cancel=cancel or [])
    plan.complete(vote_no=vote_no, crash_at=crash_at, recover=recover)
    execution = Execution(plan, invocation.report, _without_faults(invocation.words))
    raise ExitWith(invocation.with_client(execution.run))


def _without_faults(words: Sequence[str]) -> str:
    """Returns the command line without `FAULT_OPTIONS` and their values. It selects the same cluster and the same participants."""
    kept = [
        word for before, word in zip(["", *words], words) if before not in FAULT_OPTIONS and word.partition("=")[0] not in FAULT_OPTIONS
    ]
    return shlex.join(["quorate", *kept])
