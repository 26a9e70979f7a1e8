"""`quorate node`: one node in this process, configured by a file, the environment and flags."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cluster.cli import output
from quorate.cluster.cli.exits import ExitWith, UsageError
from quorate.cluster.cli.parent_watch import end_with_stdin

if TYPE_CHECKING:
    from quorate.cluster.runtime.config import NodeConfig

SETTING_PARTS_MAX = 8


def add_to(app: typer.Typer) -> None:
    app.command("node", rich_help_panel="Nodes")(node)


def node(
    config: Annotated[Path | None, typer.Option("--config", metavar="FILE", help="TOML. Without it: environment and flags alone.")] = None,
    data: Annotated[str | None, typer.Option("--data", metavar="DIR", help="Where the node keeps its data.")] = None,
    settings: Annotated[
        list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="Any setting, as `timing.lease_ms=200`. Repeatable.")
    ] = None,
    check: Annotated[bool, typer.Option("--check", help="Only read the settings: exit code 2 if anything about them is doubtful.")] = False,
    print_unit: Annotated[bool, typer.Option("--print-unit", help="Only print a unit for systemd that runs this node.")] = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
) -> None:
    """Run one node in this process.

    It runs until SIGTERM or Ctrl-C; then it hands over leadership, flushes and exits with 0. Exit code 1 if it could not start or
    go on, and 2 if its settings are wrong; the last line says why. Settings come from the file, then QUORATE_* of the environment
    (QUORATE_TIMING__LEASE_MS=200), then flags; the later wins.

    Examples:

    - `quorate node --config /etc/quorate/n1.toml`
    - `quorate node --config /etc/quorate/n1.toml --check`
    - `quorate node --config /etc/quorate/n1.toml --print-unit >/etc/systemd/system/quorate.service`
    - `quorate node --config n1.toml --set timing.lease_ms=200 --set logging.level=debug --data /var/lib/quorate`
    """
    if until_stdin_closes:
        end_with_stdin()
    flags = dict(parse_settings(settings or []))
    if data:
        flags["data"] = data
    from quorate.cluster.runtime.config_loading import load
    from quorate.cluster.runtime.services import settings_of_services

    loaded = load(config, flags, settings_of_services())
    if print_unit:
        if flags:
            raise UsageError("the unit names the file alone: put what --data and --set say into it")
        output.line(_unit(config, loaded).rstrip())
        return
    from quorate.cluster.runtime.security import check_start

    check_start(loaded)
    if check:
        _check(loaded)
        return
    from quorate.cluster.runtime.node_process import run

    raise ExitWith(run(loaded))


def _unit(file: Path | None, config: "NodeConfig") -> str:
    from quorate.cluster.runtime.systemd import unit

    if file is None:
        raise UsageError("--print-unit needs --config FILE: the unit names it")
    return unit(Path(sys.argv[0]).absolute(), file, data=config.data, node=config.node, cluster=config.cluster, user="quorate")


def _check(config: "NodeConfig") -> None:
    """Print that the settings are valid, or raise an error that names every problem."""
    from quorate.cluster.runtime.config import ConfigError
    from quorate.cluster.runtime.config_loading import questionable_settings, unknown_variables
    from quorate.cluster.runtime.security import exposure
    from quorate.cluster.runtime.services import make_machine

    for group in (config, *map(config.of_group, config.groups)):
        make_machine(group.machine)
    if found := [*questionable_settings(config), *unknown_variables(), *filter(None, [exposure(config)])]:
        raise ConfigError("; ".join(found))
    output.line(f"The configuration of {config.node} in cluster {config.cluster} is right.")


def parse_settings(settings: list[str]) -> Mapping[str, object]:
    """["timing.lease_ms=200"] as {"timing": {"lease_ms": 200}}. Values are read as in a configuration file; anything else is text."""
    result: dict[str, object] = {}
    for setting in settings:
        name, separator, text = setting.partition("=")
        parts = name.strip().split(".")
        if not separator or not all(parts) or len(parts) > SETTING_PARTS_MAX:
            raise UsageError(f"--set takes NAME=VALUE, for instance timing.lease_ms=200, not {setting!r}")
        section = result
        for part in parts[:-1]:
            below = section.setdefault(part, {})
            if not isinstance(below, dict):
                raise UsageError(f"--set {name}: {part} has a value already")
            section = below
        section[parts[-1]] = _value(text.strip())
    return result


def _value(text: str) -> object:
    import tomllib

    try:
        value: object = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text
    return value if isinstance(value, (str, int, float, bool, list, dict)) else text
