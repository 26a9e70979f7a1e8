"""`quorate limit`: applies a cluster-wide rate limit to the commands of shell scripts."""

import os
import signal
import sys
from typing import Annotated
lazy import subprocess

import typer

from quorate.cli import output
from quorate.cli.exits import ExitWith, HintedError, explain, system_error
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.primitives.locks import CommandExit, NameArgument
from quorate.errors import BadRequest, QuorateError
from quorate.primitives.errors import RateLimited
from quorate.waits import waiting_for
lazy from quorate.cluster.client import Client
lazy from quorate.primitives.ratelimit.rate import parse_rate
lazy from quorate.primitives.ratelimit.shared import DistributedRateLimiter


@common_options(timeout=None, json=False)
def limit(
    invocation: Invocation,
    name: NameArgument,
    rate: Annotated[
        str,
        typer.Option(
            "--rate",
            "-r",
            metavar="RATE",
            show_default=False,
            help="The rate, such as 10/s, '100 per minute' or 1000/15min. All callers must use the same rate.",
        ),
    ],
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="COMMAND",
            show_default=False,
            help="The command to run. Put `--` before it. Without a command, exit as soon as the rate limit allows a call.",
        ),
    ] = None,
    burst: Annotated[
        int | None,
        typer.Option(
            "--burst",
            min=1,
            metavar="N",
            show_default=False,
            help="The number of calls allowed at once after an idle period. Default: the number of calls in --rate.",
        ),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            "-t",
            min=0,
            max=86_400,
            metavar="SECONDS",
            help="How long to wait for the rate limit to allow the call. With 0, do not wait. Default: forever.",
        ),
    ] = None,
) -> None:
    """Run a command as soon as a rate limit allows it. All callers that use the same NAME on the cluster share the limit.

    The leader counts the calls in memory, so the count restarts from zero when the leader changes.

    Exits with the command's exit code, or with 124 if the wait timed out, 125 if the cluster is unreachable, 126 if the command cannot be
    run, or 127 if the command is not found.

    Examples:

    - `quorate limit their-api --rate 10/s -- curl https://example.com`
    - `quorate limit mail --rate 100/h --timeout 0 || echo later`
    """
    parsed = parse_rate(rate)  # The rate is parsed before connecting, so that a typo is reported even without a cluster.

    async def wait(client: Client) -> None:
        limiter = DistributedRateLimiter(
            name, rate=parsed, on=client, mode="owner", burst=burst, timeout=invocation.timeout, fallback=False
        )
        with waiting_for(f"the rate limit {name!r}"):
            await limiter.wait(timeout=timeout)

    try:
        invocation.with_client(wait)
    except (HintedError, QuorateError) as raised:
        error, hint = (raised.error, raised.hint) if isinstance(raised, HintedError) else (raised, "")
        if isinstance(error, BadRequest):
            raise
        output.error_line(explain(error, hint))
        raise ExitWith(CommandExit.NOT_OBTAINED if isinstance(error, RateLimited) else CommandExit.NO_LOCK) from None
    if command:
        _exec(command)


def _exec(command: list[str]) -> None:
    """Replaces this process with the command. Signals, terminal I/O and the exit code then pass directly between the command and its
    caller.
    """
    sys.stdout.flush()
    try:
        if sys.platform == "win32":  # There, `os.execvp` starts a new process and exits without waiting for it.
            raise ExitWith(subprocess.call(command))
        else:  # noqa: RET506  # mypy needs the branch.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores SIGPIPE, and the command would otherwise inherit that setting.
            os.execvp(command[0], command)
    except OSError as error:
        output.error_line(f"error: {command[0]}: {system_error(error)}")
        raise ExitWith(CommandExit.NOT_FOUND if isinstance(error, FileNotFoundError) else CommandExit.NOT_RUNNABLE) from None


def add_to(app: typer.Typer) -> None:
    app.command("limit", rich_help_panel="Discovery and limits")(limit)
