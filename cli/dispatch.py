"""Runs a command line with Typer, importing only the module of the sub-command that it names.

Help, shell completion and unknown commands need every sub-command, and use the complete application.
"""

import os
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.exits import Exit, UsageError, run_and_report
from quorate.cli.invocation import Invocation
from quorate.cli.option_values import RootGroup
from quorate.cli.output import discard_output, error_line
from quorate.cli.plain_arguments import parse_plain
from quorate.cluster.node.process.startup import resume_garbage_collection
from quorate.errors import QuorateError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

COMMANDS = {
    "cluster.local_cluster": ("up", "down"),
    "cluster.node_control": ("start", "kill"),
    "cluster.overview": ("status",),
    "cluster.logs": ("logs",),
    "cluster.nodes": ("node",),
    "keys.keys": ("put", "get", "del", "cas", "compact"),
    "keys.ranges": ("range",),
    "keys.transactions": ("txn",),
    "keys.watching": ("watch",),
    "keys.leases": ("lease",),
    "cluster.members": ("member",),
    "cluster.leader": ("leader",),
    "cluster.snapshot": ("snapshot",),
    "security.certificates": ("certificates",),
    "security.access": ("user", "role", "access"),
    "cluster.upgrades": ("upgrade",),
    "cluster.backups": ("backup", "restore"),
    "testkit.bench": ("bench",),
    "testkit.proxy": ("proxy",),
    "testkit.chaos": ("chaos",),
    "testkit.simulation": ("sim",),
    "testkit.compare": ("compare",),
    "testkit.verification": ("verify",),
    "primitives.locks": ("lock", "locks", "elect"),
    "primitives.discovery": ("service", "dns"),
    "primitives.gossip": ("gossip",),
    "primitives.limit": ("limit",),
    "primitives.queues": ("queue",),
    "primitives.ring": ("ring",),
    "transactions.unfinished": ("transactions",),
}
"""The modules of this package in the order of the help, each with the sub-commands that its `add_to` adds."""
PLUGINS = "quorate.commands"
"""Entry points that add sub-commands: each is a typer.Typer, or a function that is given the application."""
SERVICE_COMMANDS = "quorate.service_commands"
"""Entry points, named after a sub-command of `Service.add_commands`, that add this sub-command without importing any service."""
PLAIN_COMMANDS = ("put", "get", "del", "cas")
"""The sub-commands that scripts call most often. Their parameters use no callback, prompt or environment variable of Typer."""
COMPLETION = "_QUORATE_COMPLETE"
"""The variable with which a shell asks for completions."""
ROOT_SWITCHES = ("--version", "--help", "-h", "--install-completion", "--show-completion")
"""The options of `quorate` itself that take no value."""


def _show_version(asked: bool) -> None:
    if asked:
        from importlib.metadata import version

        typer.echo(f"quorate {version('quorate')}")
        raise typer.Exit


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _credential(name: str, text: str, metavar: str = "FILE") -> object:
    return typer.Option(_flag(name), metavar=metavar, help=f"{text} Default: $QUORATE_{name.upper()}.", rich_help_panel="Credentials")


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
    resume_garbage_collection()  # The sub-command comes next.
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


def root_application() -> typer.Typer:
    """Returns a new application with the options of `quorate` itself and no sub-commands."""
    app = typer.Typer(
        name="quorate",
        cls=RootGroup,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode="markdown",
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
        epilog="Exit codes: 0 yes, 1 no (no such key, not swapped), 2 usage, 3 unavailable, 4 uncertain, 5 refused, 74 a file or the "
        "output cannot be used. `verify` and `chaos run` have their own.",
    )
    app.callback()(quorate)
    return app


def add_module(app: typer.Typer, module: str) -> None:
    """Adds the sub-commands of one of the modules in COMMANDS."""
    import_module(f"quorate.cli.{module}").add_to(app)


def add_plugin(app: typer.Typer, point: "EntryPoint") -> None:
    """Adds the sub-commands of one entry point."""
    loaded = point.load()
    if isinstance(loaded, typer.Typer):
        app.add_typer(loaded, name=point.name)
    else:
        loaded(app)


def run(words: Sequence[str], invocation: Invocation | None = None) -> int:
    """Runs one command and returns its exit code. KeyboardInterrupt is left to `main`."""

    def invoke() -> int:
        try:
            app, here = application_for(words), invocation or Invocation()
            if not _run_plain(app, words, here):
                app(args=words, prog_name="quorate", obj=here)
        except SystemExit as end:  # Typer ends a finished command, a usage error and --help alike with SystemExit.
            if end.code == Exit.USAGE:
                _tell_of_misplaced_credentials(words)
            return end.code if isinstance(end.code, int) else Exit.OK
        return Exit.OK

    return run_and_report(invoke)


def _run_plain(app: typer.Typer, words: Sequence[str], invocation: Invocation) -> bool:
    """Runs one of PLAIN_COMMANDS if its arguments need no conversion by Typer. Returns False if nothing was run."""
    if not words or words[0] not in PLAIN_COMMANDS or COMPLETION in os.environ:
        return False
    command = typer.main.get_group(app).commands[words[0]]
    function = next(info.callback for info in app.registered_commands if info.name == words[0])
    assert function is not None
    arguments = parse_plain(command, function, words[1:])
    if arguments is None:
        return False
    context = typer.Context(command, obj=invocation)
    quorate(context)
    try:
        function(context, **arguments)
    except BrokenPipeError:
        discard_output()
        raise SystemExit(1) from None  # Typer exits with this code when the reader has closed the pipe.
    return True


def application_for(words: Sequence[str]) -> typer.Typer:
    """Returns the smallest application that treats these arguments as the complete application does."""
    if COMPLETION not in os.environ:
        name = next(iter(_without_root_options(words)), "")
        app = root_application()
        if name == "--version" or _add_module_of(app, name):
            return app
    add_plugins()
    return complete_application()


@cache
def complete_application() -> typer.Typer:
    """Returns the application with every built-in sub-command."""
    app = root_application()
    for module in COMMANDS:
        add_module(app, module)
    return app


@cache
def add_plugins() -> None:
    """Adds the sub-commands of installed packages and of services to the complete application."""
    from importlib.metadata import entry_points

    from quorate.cluster.node.services import installed

    app = complete_application()
    for point in entry_points(group=PLUGINS):
        add_plugin(app, point)
    try:
        services = installed()
    except QuorateError as error:
        error_line(f"warning: {error}")  # the other commands work all the same
        return
    for service in services.values():
        service.add_commands(app)


def _add_module_of(app: typer.Typer, name: str) -> bool:
    """Adds the module of this sub-command. Returns False if neither COMMANDS nor an entry point of this name provides it."""
    if module := next((module for module, names in COMMANDS.items() if name in names), None):
        add_module(app, module)
    else:
        from importlib.metadata import entry_points

        for point in entry_points(name=name):
            if point.group in (PLUGINS, SERVICE_COMMANDS):
                add_plugin(app, point)
    return name in [info.name for info in app.registered_commands] + [info.name for info in app.registered_groups]


def _without_root_options(words: Sequence[str]) -> Sequence[str]:
    """Returns the arguments from the sub-command on, or from the first of ROOT_SWITCHES."""
    while words and words[0].startswith("-") and words[0] not in ROOT_SWITCHES:
        # The value is in the same word in `--data=DIR` and `-dDIR`, and `--` has none.
        stands_alone = "=" in words[0] or words[0] == "--" or (len(words[0]) > 2 and not words[0].startswith("--"))
        words = words[1 if stands_alone else 2 :]
    return words


def _tell_of_misplaced_credentials(words: Sequence[str]) -> None:
    """Errors say which flag to give, and people add it at the end. Some sub-commands have a --key or --user of their own."""
    rest = _without_root_options(words)
    for flag in (word.partition("=")[0] for word in rest):
        if flag in map(_flag, ("authority", "certificate", "token_file", "password_file")):
            error_line(f"  next: put {flag} before the sub-command: `quorate {flag} FILE {rest[0]} ...`")
