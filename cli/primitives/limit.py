"""`quorate limit`: commands of shell scripts no more often than so many a second, on all machines together."""

import os
import signal
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import ExitWith, HintedError, explain, system_error
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.primitives.locks import NameArgument, Ran
from quorate.errors import BadRequest, QuorateError
from quorate.primitives.errors import RateLimited

if TYPE_CHECKING:
    from quorate.cluster.client import Client


@common_options(timeout=None, json=False)
def limit(
    invocation: Invocation,
    name: NameArgument,
    rate: Annotated[
        str,
        typer.Option(
            "--rate", "-r", metavar="RATE", show_default=False, help="10/s, '100 per minute', 1000/15min. All callers must give the same."
        ),
    ],
    command: Annotated[
        list[str] | None, typer.Argument(metavar="COMMAND", show_default=False, help="What to run, after --. Without one: only wait.")
    ] = None,
    burst: Annotated[
        int | None,
        typer.Option("--burst", min=1, metavar="N", show_default=False, help="So many at once after a pause. Default: a period's."),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout", "-t", min=0, max=86_400, metavar="SECONDS", help="Wait so long for the turn; 0: not at all. Default: for ever."
        ),
    ] = None,
) -> None:
    """Run a command once the limit has room for it: of all that use this name on the cluster, so many in a period.

    The leader counts, in its memory: a new leader begins with nothing used.

    Exit codes: the command's; 124 there was no room in time, 125 no cluster, 126 and 127 the command cannot be run or found.

    Examples:

    - `quorate limit their-api --rate 10/s -- curl https://example.com`
    - `quorate limit mail --rate 100/h --timeout 0 || echo later`
    """
    from quorate.primitives.ratelimit.rate import parse_rate

    parsed = parse_rate(rate)  # before connecting, so that a typo is reported even without a cluster

    async def wait(client: "Client") -> None:
        from quorate.primitives.ratelimit.shared import DistributedRateLimiter

        limiter = DistributedRateLimiter(
            name, rate=parsed, on=client, mode="owner", burst=burst, timeout=invocation.timeout, fallback=False
        )
        await limiter.wait(timeout=timeout)

    try:
        invocation.with_client(wait)
    except (HintedError, QuorateError) as raised:
        error, hint = (raised.error, raised.hint) if isinstance(raised, HintedError) else (raised, "")
        if isinstance(error, BadRequest):
            raise
        output.error_line(explain(error, hint))
        raise ExitWith(Ran.NOT_OBTAINED if isinstance(error, RateLimited) else Ran.NO_LOCK) from None
    if command:
        _become(command)


def _become(command: list[str]) -> None:
    """This process is the command from here on: its signals, terminal and exit code are nobody else's business."""
    sys.stdout.flush()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # which Python ignores, and a command would inherit that
    try:
        os.execvp(command[0], command)
    except OSError as error:
        output.error_line(f"error: {command[0]}: {system_error(error)}")
        raise ExitWith(Ran.NOT_FOUND if isinstance(error, FileNotFoundError) else Ran.NOT_RUNNABLE) from None


def add_to(app: typer.Typer) -> None:
    app.command("limit", rich_help_panel="Discovery and limits")(limit)
