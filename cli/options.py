"""Options that several commands share."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Annotated, Any, Concatenate, cast

import typer

from quorate.cli.exits import HintedError, UsageError
from quorate.cli.invocation import TIMEOUT_S, Invocation
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError, Unavailable
from quorate.inputs.signatures import signature_of

CONSISTENCIES = {"linearizable": Consistency.LINEARIZABLE, "leader": Consistency.LEADER, "local": Consistency.LOCAL}

EndpointsOption = Annotated[
    str | None,
    typer.Option(
        "--endpoints",
        "-e",
        metavar="HOST:PORT,...",
        help="The client addresses of one or more nodes. Default: $QUORATE_ENDPOINTS, or the local cluster.",
        rich_help_panel="Cluster selection",
    ),
]
DataOption = Annotated[
    str | None,
    typer.Option(
        "--data",
        "-d",
        metavar="DIR",
        help="The directory of the local cluster. Default: $QUORATE_LOCAL, or $XDG_STATE_HOME/quorate/local.",
        rich_help_panel="Cluster selection",
    ),
]
ComposeOption = Annotated[
    bool,
    typer.Option(
        "--compose",
        help="Use the running Docker Compose project, which the working directory and Compose's own variables select.",
        rich_help_panel="Cluster selection",
    ),
]
TargetEndpointsOption = Annotated[
    str | None,
    typer.Option(
        "--endpoints",
        "-e",
        metavar="HOST:PORT,...",
        help="The client addresses of any running cluster. $QUORATE_ENDPOINTS is used only together with --proxy.",
        rich_help_panel="Cluster selection",
    ),
]
ProxyOption = Annotated[
    str | None,
    typer.Option(
        "--proxy", metavar="HOST:PORT", help="The control address of that cluster's fault proxy.", rich_help_panel="Cluster selection"
    ),
]
BackendOption = Annotated[
    str | None,
    typer.Option(
        "--backend",
        metavar="URL",
        help="Use a SQL database, Redis or ZooKeeper instead of a cluster: `postgresql://`, `mysql://`, `mariadb://`, `sqlite:///`, "
        "`redis://`, `rediss://` or `zookeeper://`. Other users can read the command line, so pass a URL with a password as "
        "`env:VARIABLE` or `file:PATH`. Default: $QUORATE_BACKEND.",
        rich_help_panel="Without a cluster",
    ),
]
TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout",
        "-t",
        min=0.01,
        max=3600,
        metavar="SECONDS",
        help="How long to wait for a leader, and then for each request.",
        show_default=True,
    ),
]
BackendTimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout",
        "-t",
        min=0.01,
        max=3600,
        metavar="SECONDS",
        help="How long to wait for the cluster or backend to respond, and then for each request to a cluster or for all requests to a "
        "backend.",
        show_default=True,
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as JSON (one document per line for a stream).")]
ConsistencyOption = Annotated[
    str,
    typer.Option(
        "--consistency",
        "-c",
        metavar="LEVEL",
        help="The read consistency level. `linearizable` sees every completed write. `leader` also does, but uses the leader's "
        "lease and therefore relies on clocks. `local` reads the possibly stale state of one node, chosen from --endpoints if "
        "that option is given.",
    ),
]


def common_options[**P](
    *,
    endpoints: bool = True,
    data: bool = True,
    compose: bool = True,
    proxy: bool = False,
    backend: bool = False,
    timeout: float | None = TIMEOUT_S,
    json: bool = True,
    filters: tuple[str, ...] = (),
) -> Callable[[Callable[Concatenate[Invocation, P], None]], Callable[..., None]]:
    """Returns a decorator that adds --endpoints, --data, --compose, --timeout and --json to a command, and others on request.

    The command receives the option values as an `Invocation` in its first argument. The `timeout` argument sets the default value of
    --timeout, and `timeout=None` omits that option. To omit another option, pass False for it. If the decorated function is the callback of
    a command group, it runs only when no subcommand is given. Its `filters` are refused before a subcommand, which would otherwise act
    on more than the user has selected.
    """
    declared = {
        "endpoints": (endpoints, TargetEndpointsOption if proxy else EndpointsOption, None),
        "data": (data, DataOption, None),
        "compose": (compose, ComposeOption, False),
        "proxy": (proxy, ProxyOption, None),
        "backend": (backend, BackendOption, None),
        "timeout": (timeout is not None, BackendTimeoutOption if backend else TimeoutOption, timeout or TIMEOUT_S),
        "json": (json, JsonOption, False),
    }
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    added = [inspect.Parameter(name, kind, annotation=hint, default=default) for name, (has, hint, default) in declared.items() if has]

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        @wraps(function)
        def command(context: typer.Context, **arguments: Any) -> None:
            common: dict[str, Any] = {
                name: arguments.pop(name, default) if has else default for name, (has, _, default) in declared.items()
            }
            context.obj = context.obj.narrowed(**common)  # Nested subcommands inherit these options.
            if context.invoked_subcommand is not None:
                if given := [name for name in filters if arguments[name] is not None]:
                    raise UsageError(f"--{given[0]} has no effect before `{context.invoked_subcommand}`; put options after the subcommand")
                return
            check_global_options(context)
            try:
                with context.obj.reporting_waits():
                    function(context.obj, **arguments)
            except HintedError as hinted:
                raise HintedError(hinted.error, hinted.hint, context.obj.addressed) from None
            except QuorateError as error:
                hint = context.obj.stale_endpoints_hint() if context.obj.proxy and isinstance(error, Unavailable) else ""
                raise HintedError(error, hint, context.obj.addressed) from None

        # Typer derives the options of a command from its signature and its annotations.
        _, *own = signature_of(function).parameters.values()
        parameters = [inspect.Parameter("context", kind, annotation=typer.Context), *own, *added]
        vars(command)["__signature__"] = inspect.Signature(parameters)
        annotations = command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        # Typer wraps the command with `functools.wraps`, which copies only this attribute (PEP 749).
        cast(Any, command).__annotate__ = lambda _: annotations
        return command

    return decorate


def check_global_options(context: typer.Context) -> None:
    """Refuses the global options that the command of this context would ignore."""
    names: list[str] = []
    level: Any = context
    while level.parent is not None:
        names.insert(0, level.info_name)
        level = level.parent
    if isinstance(context.obj, Invocation):
        context.obj.check_options(" ".join(names))


def consistency(word: str) -> Consistency:
    found = [level for name, level in CONSISTENCIES.items() if name.startswith(word.strip().lower())]
    if len(found) != 1:
        raise UsageError(f"--consistency must be one of {', '.join(CONSISTENCIES)}, got {word!r}")
    return found[0]
