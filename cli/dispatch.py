"""Runs a command line with Typer, importing only the module of the requested subcommand.

Shell completion and the error for an unknown command need all subcommands, so in those cases every module is imported. The help needs
them only if another package may add subcommands.
"""

import os
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Annotated
lazy from importlib.metadata import EntryPoint, entry_points, version

import typer

from quorate.cli.exits import Exit, UsageError, run_and_report
from quorate.cli.invocation import Invocation
from quorate.cli.option_values import RootGroup
from quorate.cli.output import discard_output, error_line, line
from quorate.cli.plain_arguments import parse_plain
from quorate.cluster.node.process.startup import resume_garbage_collection
from quorate.errors import QuorateError
from quorate.platforms import require_node_support, require_unix
lazy from quorate.builds import build_name
lazy from quorate.cluster.node.services import installed_services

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
    "keys.importing": ("import",),
    "cluster.members": ("member",),
    "cluster.leader": ("leader",),
    "cluster.snapshot": ("snapshot",),
    "cluster.replicas": ("replicas",),
    "security.certificates": ("certificates",),
    "security.access": ("user", "role", "access"),
    "cluster.upgrades": ("upgrade",),
    "cluster.backups": ("backup",),
    "cluster.restore": ("restore",),
    "cluster.recovery": ("recover",),
    "testkit.bench": ("bench",),
    "testkit.proxy": ("proxy",),
    "testkit.chaos": ("chaos",),
    "testkit.simulation": ("sim",),
    "testkit.playground": ("playground",),
    "testkit.compare": ("compare",),
    "testkit.verification": ("verify",),
    "primitives.locks": ("lock", "elect"),
    "primitives.lock_listing": ("locks",),
    "primitives.runs": ("runs",),
    "primitives.discovery": ("service", "dns"),
    "primitives.gossip": ("gossip",),
    "primitives.limit": ("limit",),
    "primitives.queues": ("queue",),
    "primitives.ring": ("ring",),
    "transactions.unfinished": ("transactions",),
    "transactions.sagas": ("sagas",),
    "transactions.worker": ("worker",),
}
"""Maps each module of this package to the subcommands that its `add_to` function registers. The help lists them in this order."""
NODE_COMMANDS = ("up", "down", "start", "kill", "logs", "node", "restore", "recover")
"""The subcommands that run or manage nodes on this machine, which Windows cannot do."""
UNIX_COMMANDS = ("proxy", "chaos", "sim", "compare")
"""The test tools that depend on Unix processes and signals."""
PLUGINS = "quorate.commands"
"""The entry-point group for additional subcommands. Each entry is a typer.Typer, or a function that receives the application."""
SERVICE_COMMANDS = "quorate.service_commands"
"""The entry-point group for the subcommands that services define in `Service.add_commands`.

Each entry point is named after its subcommand, so the subcommand can be found without importing all services.
"""
SERVICES = "quorate.services"
"""A copy of `services.ENTRY_POINTS`, whose module is slow to import."""
PLAIN_COMMANDS = ("put", "get", "del", "cas")
"""The subcommands that scripts call most often, and that can run without Typer's argument parsing. Their parameters must not use Typer's
callbacks, prompts or environment variables.
"""
COMPLETION = "_QUORATE_COMPLETE"
"""The environment variable that a shell sets to request completions."""
ROOT_SWITCHES = ("--version", "--help", "-h", "--install-completion", "--show-completion")
"""The options of `quorate` itself that take the place of a subcommand."""


def _show_version(asked: bool) -> None:
    if asked:
        line(f"quorate {version('quorate')} ({build_name()})")
        raise typer.Exit


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _credential(name: str, text: str, metavar: str = "FILE") -> object:
    return typer.Option(_flag(name), metavar=metavar, help=f"{text} Default: $QUORATE_{name.upper()}.", rich_help_panel="Credentials")


def quorate(
    context: typer.Context,
    endpoints: Annotated[
        str | None,
        typer.Option(
            "--endpoints",
            "-e",
            metavar="HOST:PORT,...",
            help="The client addresses of one or more nodes. May also be given after the subcommand.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option("--data", "-d", metavar="DIR", help="The directory of the local cluster. May also be given after the subcommand."),
    ] = None,
    compose: Annotated[
        bool,
        typer.Option("--compose", help="Use the running Docker Compose project. May also be given after the subcommand."),
    ] = False,
    proxy: Annotated[
        str | None,
        typer.Option(
            "--proxy", metavar="HOST:PORT", help="For `chaos`: the control address of the fault proxy of the cluster at --endpoints."
        ),
    ] = None,
    backend: Annotated[
        str | None,
        typer.Option(
            "--backend", metavar="URL", help="For `lock`, `elect`, `locks` and `runs`: a SQL database, Redis or ZooKeeper to use instead."
        ),
    ] = None,
    group: Annotated[
        str | None,
        typer.Option("--group", "-g", metavar="NAME", help="The replication group to use. Default: $QUORATE_GROUP, or the default group."),
    ] = None,
    authority: Annotated[str | None, _credential("authority", "Use TLS and trust this certificate authority.")] = None,
    certificate: Annotated[str | None, _credential("certificate", "Authenticate with this client certificate.")] = None,
    key: Annotated[
        str | None,
        _credential("key", "The certificate's private key. Not needed if the key is stored next to the certificate as NAME.key."),
    ] = None,
    token_file: Annotated[str | None, _credential("token_file", "Authenticate with the token in this file.")] = None,
    user: Annotated[str | None, _credential("user", "Authenticate as this user, with a password.", "NAME")] = None,
    password_file: Annotated[str | None, _credential("password_file", "The file that contains the user's password.")] = None,
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and the build.")
    ] = False,
) -> None:
    """Replicated, linearizable coordination: a key-value service, its nodes, and tools to test them.

    To try it, run `quorate up` in one terminal, and `quorate put greeting hello`, `quorate get greeting` and `quorate status` in another.
    """
    resume_garbage_collection()  # Garbage collection was paused for the imports, which are now done.
    if not isinstance(context.obj, Invocation):
        context.obj = Invocation()
    context.obj.endpoints, context.obj.data, context.obj.named_group = endpoints, data, group
    context.obj.compose, context.obj.proxy, context.obj.backend = compose, proxy, backend
    given = {
        "authority": authority,
        "certificate": certificate,
        "key": key,
        "token_file": token_file,
        "user": user,
        "password_file": password_file,
    }
    # Ignoring an empty value would run the command as a different user.
    if empty := [name for name, value in given.items() if value == ""]:
        raise UsageError(f"{_flag(empty[0])} is empty; check for an unset shell variable")
    context.obj.named_credentials = {name: value for name, value in given.items() if value}


def root_application() -> typer.Typer:
    """Returns a new application with the options of `quorate` itself and no subcommands."""
    app = typer.Typer(
        name="quorate",
        cls=RootGroup,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode="markdown",
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
        epilog="The exit code is 0 for success, 1 for a negative result (such as a missing key), 2 for a usage error, 3 if the "
        "cluster is unavailable, 4 if the outcome is uncertain, 5 if the request was refused, and 74 for an I/O error. "
        "`verify` and `chaos run` have their own exit codes.",
    )
    app.callback()(quorate)
    return app


def add_module(app: typer.Typer, module: str) -> None:
    """Adds the subcommands of one of the modules in COMMANDS."""
    import_module(f"quorate.cli.{module}").add_to(app)


def add_plugin(app: typer.Typer, point: EntryPoint) -> None:
    """Adds the subcommands of one entry point."""
    loaded = point.load()
    if isinstance(loaded, typer.Typer):
        app.add_typer(loaded, name=point.name)
    else:
        loaded(app)


def run(words: Sequence[str], invocation: Invocation | None = None) -> int:
    """Runs one command and returns its exit code. KeyboardInterrupt propagates to `main`."""

    def invoke() -> int:
        _check_platform(words)
        try:
            app, here = application_for(words), invocation or Invocation()
            here.words = tuple(words)
            if not _run_plain(app, words, here):
                app(args=words, prog_name="quorate", obj=here)
        except SystemExit as end:  # Typer raises SystemExit after a finished command, a usage error and --help.
            if end.code == Exit.USAGE:
                _warn_of_misplaced_credentials(words)
            return end.code if isinstance(end.code, int) else Exit.OK
        return Exit.OK

    return run_and_report(invoke)


def _check_platform(words: Sequence[str]) -> None:
    """Raises UnsupportedPlatform if the subcommand cannot run on this system. Its help is available everywhere."""
    name = "" if "--help" in words or "-h" in words else next(iter(_without_root_options(words)), "")
    if name in NODE_COMMANDS:
        require_node_support()
    elif name in UNIX_COMMANDS:
        require_unix(f"`quorate {name}`")


def _run_plain(app: typer.Typer, words: Sequence[str], invocation: Invocation) -> bool:
    """Runs one of `PLAIN_COMMANDS` directly, if Typer is not needed to convert the arguments. Returns True if the command was run."""
    if not words or words[0] not in PLAIN_COMMANDS or COMPLETION in os.environ:
        return False
    root = typer.main.get_group(app)
    command = root.commands[words[0]]
    function = next(info.callback for info in app.registered_commands if info.name == words[0])
    assert function is not None
    arguments = parse_plain(command, function, words[1:])
    if arguments is None:
        return False
    context = typer.Context(command, parent=typer.Context(root), info_name=words[0], obj=invocation)
    quorate(context)
    try:
        function(context, **arguments)
    except BrokenPipeError:
        discard_output()
        raise SystemExit(1) from None  # Typer exits with this code when the reader has closed the pipe.
    return True


def application_for(words: Sequence[str]) -> typer.Typer:
    """Returns a Typer application that contains only the subcommands needed to handle these arguments."""
    if COMPLETION not in os.environ:
        name = next(iter(_without_root_options(words)), "")
        app = root_application()
        if not words or name in ("--help", "-h"):
            if not _may_have_plugins():
                return app
        elif name == "--version" or _add_module_of(app, name):
            return app
    add_plugins()
    return complete_application()


@cache
def complete_application() -> typer.Typer:
    """Returns the application with every built-in subcommand."""
    app = root_application()
    for module in COMMANDS:
        add_module(app, module)
    return app


@cache
def add_plugins() -> None:
    """Adds the subcommands of installed packages and of services to the complete application."""
    app = complete_application()
    for point in entry_points(group=PLUGINS):
        add_plugin(app, point)
    try:
        services = installed_services()
    except QuorateError as error:
        error_line(f"warning: {error}")  # A broken service must not disable the other commands.
        return
    for service in services.values():
        service.add_commands(app)


def _may_have_plugins() -> bool:
    """Returns True if another package provides subcommands or a service. Quorate's own services add no subcommands."""
    points = entry_points()
    return bool(points.select(group=PLUGINS)) or any(not point.module.startswith("quorate.") for point in points.select(group=SERVICES))


def _add_module_of(app: typer.Typer, name: str) -> bool:
    """Adds the named subcommand to `app`, from `COMMANDS` or from an entry point. Returns False if there is no such subcommand."""
    if module := next((module for module, names in COMMANDS.items() if name in names), None):
        add_module(app, module)
    else:
        for point in entry_points(name=name):
            if point.group in (PLUGINS, SERVICE_COMMANDS):
                add_plugin(app, point)
    return name in [info.name for info in app.registered_commands] + [info.name for info in app.registered_groups]


def _without_root_options(words: Sequence[str]) -> Sequence[str]:
    """Skips the leading global options, and returns the remaining arguments. The first remaining argument is either the subcommand or one
    of `ROOT_SWITCHES`.
    """
    while words and words[0].startswith("-") and words[0] not in ROOT_SWITCHES:
        # `--data=DIR` and `-dDIR` include their value in the same argument, and `--` and `--compose` take no value.
        stands_alone = "=" in words[0] or words[0] in ("--", "--compose") or (len(words[0]) > 2 and not words[0].startswith("--"))
        words = words[1 if stands_alone else 2 :]
    return words


def _warn_of_misplaced_credentials(words: Sequence[str]) -> None:
    """Prints a hint if a credential flag was placed after the subcommand instead of before it.

    Users tend to append such a flag when an error message mentions it. --key and --user are not checked, because some subcommands have
    their own options with these names.
    """
    rest = _without_root_options(words)
    for flag in (word.partition("=")[0] for word in rest):
        if flag in map(_flag, ("authority", "certificate", "token_file", "password_file")):
            error_line(f"  next: put {flag} before the subcommand: `quorate {flag} FILE {rest[0]} ...`")
