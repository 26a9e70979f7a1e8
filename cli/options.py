"""Options that several commands share."""

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from typing import Annotated, Any, Concatenate, ParamSpec

import typer

from quorate.cli.exits import UsageError
from quorate.cli.invocation import TIMEOUT_S, Invocation
from quorate.cluster.replicated_log import Consistency

P = ParamSpec("P")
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
TimeoutOption = Annotated[
    float,
    typer.Option("--timeout", "-t", min=0.01, max=3600, metavar="SECONDS", help="How long to wait before giving up.", show_default=True),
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


def common_options(
    *, endpoints: bool = True, data: bool = True, timeout: float | None = TIMEOUT_S, json: bool = True
) -> Callable[[Callable[Concatenate[Invocation, P], None]], Callable[..., None]]:
    """Returns a decorator that adds --endpoints, --data, --timeout and --json to a command.

    The command receives the option values as an `Invocation` in its first argument. The `timeout` argument sets the default value of
    --timeout, and `timeout=None` omits that option. To omit another option, pass False for it. If the decorated function is the callback of
    a command group, it runs only when no subcommand is given.
    """
    declared = {
        "endpoints": (endpoints, EndpointsOption, None),
        "data": (data, DataOption, None),
        "timeout": (timeout is not None, TimeoutOption, timeout or TIMEOUT_S),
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
            if context.invoked_subcommand is None:
                function(context.obj, **arguments)

        # Typer derives the options of a command from its signature and its annotations.
        _, *own = inspect.signature(function).parameters.values()
        parameters = [inspect.Parameter("context", kind, annotation=typer.Context), *own, *added]
        vars(command)["__signature__"] = inspect.Signature(parameters)
        annotations = command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        if sys.version_info >= (3, 14):  # Typer wraps the command with `functools.wraps`, which copies only this attribute (PEP 749).
            command.__annotate__ = lambda _: annotations
        return command

    return decorate


def consistency(word: str) -> Consistency:
    found = [level for name, level in CONSISTENCIES.items() if name.startswith(word.strip().lower())]
    if len(found) != 1:
        raise UsageError(f"--consistency must be one of {', '.join(CONSISTENCIES)}, got {word!r}")
    return found[0]
