"""The `quorate` command's application: its sub-commands, and how errors become messages and exit codes (see exits).

The modules imported here are light; the heavy ones (the event loop, the client, the configuration) are imported by the commands that use
them, so that every command starts fast."""

import os
import traceback
from collections.abc import Sequence
from functools import cache
from typing import Annotated

import typer

from quorate.cluster.cli import (
    access,
    backups,
    bench,
    certificates,
    chaos,
    compare,
    keys,
    leases,
    local_cluster,
    logs,
    members,
    node_control,
    nodes,
    overview,
    proxy,
    ranges,
    simulation,
    transactions,
    upgrades,
    verification,
    watching,
)
from quorate.cluster.cli.exits import Exit, ExitWith, UsageError, exit_code, explain, system_error
from quorate.cluster.cli.invocation import HintedError, Invocation
from quorate.cluster.cli.output import discard_output, error_line
from quorate.cluster.wire.errors import QuorateError

PLUGINS = "quorate.commands"
"""Entry points that add sub-commands: each is a typer.Typer, or a function that is given this app."""

app = typer.Typer(
    name="quorate",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
    epilog="Exit codes: 0 yes, 1 no (no such key, not swapped), 2 usage, 3 unavailable, 4 uncertain, 5 refused, 74 a file or the "
    "output cannot be used. `verify` and `chaos run` have their own.",
)


def _show_version(asked: bool) -> None:
    if asked:
        from importlib.metadata import version

        typer.echo(f"quorate {version('quorate')}")
        raise typer.Exit


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _credential(name: str, text: str, metavar: str = "FILE") -> object:
    return typer.Option(_flag(name), metavar=metavar, help=f"{text} Default: $QUORATE_{name.upper()}.", rich_help_panel="Credentials")


@app.callback()
def quorate(
    context: typer.Context,
    endpoints: Annotated[str | None, typer.Option("--endpoints", "-e", metavar="HOST:PORT,...", help="As after the sub-command.")] = None,
    data: Annotated[str | None, typer.Option("--data", "-d", metavar="DIR", help="As after the sub-command.")] = None,
    group: Annotated[
        str | None, typer.Option("--group", "-g", metavar="NAME", help="Which group of the cluster. Default: $QUORATE_GROUP, else default.")
    ] = None,
    authority: Annotated[str | None, _credential("authority", "Speak TLS, and trust this authority.")] = None,
    certificate: Annotated[str | None, _credential("certificate", "Be the user of this certificate.")] = None,
    key: Annotated[str | None, _credential("key", "Its key, unless that is NAME.key beside it.")] = None,
    token_file: Annotated[str | None, _credential("token_file", "Be the user of this token.")] = None,
    user: Annotated[str | None, _credential("user", "Be this user, by its password.", "NAME")] = None,
    password_file: Annotated[str | None, _credential("password_file", "Its password.")] = None,
    version: Annotated[bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version.")] = False,
) -> None:
    """Replicated, linearizable coordination: a key-value service, its nodes, and tools to test them.

    Try it: `quorate up` in one terminal; `quorate put greeting hello`, `quorate get greeting`, `quorate status` in another.
    """
    if not isinstance(context.obj, Invocation):
        context.obj = Invocation()
    context.obj.endpoints, context.obj.data, context.obj.named_group = endpoints, data, group
    given = {
        "authority": authority,
        "certificate": certificate,
        "key": key,
        "token_file": token_file,
        "user": user,
        "password_file": password_file,
    }
    if empty := [name for name, value in given.items() if value == ""]:  # else the command would be another user's
        raise UsageError(f"{_flag(empty[0])} is empty; is a variable of the shell not set?")
    context.obj.named_credentials = {name: value for name, value in given.items() if value}


for part in (
    local_cluster,
    node_control,
    overview,
    logs,
    nodes,
    keys,
    ranges,
    transactions,
    watching,
    leases,
    members,
    certificates,
    access,
    upgrades,
    backups,
    bench,
    proxy,
    chaos,
    simulation,
    compare,
    verification,
):
    part.add_to(app)


def run(words: Sequence[str], invocation: Invocation | None = None) -> int:
    """Run one command; its exit code. KeyboardInterrupt is left to `main`."""
    try:
        if _wants_plugins(words):
            add_plugins()
        # Typer ends a finished command, a usage error and --help alike with SystemExit.
        app(args=words, prog_name="quorate", obj=invocation or Invocation())
    except SystemExit as end:
        if end.code == Exit.USAGE:
            _tell_of_misplaced_credentials(words)
        return end.code if isinstance(end.code, int) else Exit.OK
    except ExitWith as answer:
        return answer.code
    except HintedError as hinted:
        error_line(explain(hinted.error, hinted.hint))
        return exit_code(hinted.error)
    except QuorateError as error:
        error_line(explain(error))
        return exit_code(error)
    except BrokenPipeError:
        discard_output()  # the reader of our output has closed it (`quorate range | head`)
        return Exit.OK
    except OSError as error:
        discard_output()
        error_line(f"error: {system_error(error)}")
        return Exit.SYSTEM
    except Exception:
        traceback.print_exc()
        error_line("This is a mistake in quorate, not yours: please report it with the lines above.")
        return Exit.BUG

    return Exit.OK


def _tell_of_misplaced_credentials(words: Sequence[str]) -> None:
    """Errors say which flag to give, and people add it at the end. Some sub-commands have a --key or --user of their own."""
    rest = list(words)
    while rest and rest[0].startswith("-"):
        del rest[: 1 if "=" in rest[0] else 2]
    for flag in (word.partition("=")[0] for word in rest):
        if flag in map(_flag, ("authority", "certificate", "token_file", "password_file")):
            error_line(f"  next: put {flag} before the sub-command: `quorate {flag} FILE {rest[0]} ...`")


def _wants_plugins(words: Sequence[str]) -> bool:
    """Searching entry points is slow, so it is done only when no built-in command is named."""
    command = next((word for word in words if not word.startswith("-")), "")
    ours = {info.name for info in app.registered_commands} | {info.name for info in app.registered_groups}
    return command not in ours or "_QUORATE_COMPLETE" in os.environ


@cache
def add_plugins() -> None:
    """The sub-commands of services and of installed packages."""
    from importlib.metadata import entry_points

    for point in entry_points(group=PLUGINS):
        loaded = point.load()
        if isinstance(loaded, typer.Typer):
            app.add_typer(loaded, name=point.name)
        else:
            loaded(app)
    from quorate.cluster.runtime.services import installed

    try:
        services = installed()
    except QuorateError as error:
        error_line(f"warning: {error}")  # the other commands work all the same
        return
    for service in services.values():
        service.add_commands(app)
