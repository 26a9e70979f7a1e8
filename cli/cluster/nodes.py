"""`quorate node`: one node in this process, configured by a file, the environment and flags."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import output
from quorate.cli.cluster.node_start import NodeOptions, load_config, run_node
from quorate.cli.exits import ExitWith, UsageError

if TYPE_CHECKING:
    from quorate.cluster.config.loading import Loaded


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

    SIGHUP reloads the certificates and reopens the log file.

    Examples:

    - `quorate node --config /etc/quorate/n1.toml`
    - `quorate node --config /etc/quorate/n1.toml --check`
    - `quorate node --config /etc/quorate/n1.toml --print-unit >/etc/systemd/system/quorate.service`
    - `quorate node --config n1.toml --set timing.lease_ms=200 --set logging.level=debug --data /var/lib/quorate`
    """
    options = NodeOptions(config, data, tuple(settings or ()), until_stdin_closes)
    if print_unit:
        loaded = load_config(options)
        if data or settings:
            raise UsageError("the unit names the file alone: put what --data and --set say into it")
        output.line(_unit(config, loaded).rstrip())
    elif check:
        _check(load_config(options))
    else:
        raise ExitWith(run_node(options))


def _unit(file: Path | None, loaded: "Loaded") -> str:
    from quorate.cluster.node.process.systemd import unit

    config = loaded.config
    if file is None:
        raise UsageError("--print-unit needs --config FILE: the unit names it")
    loaded.location.check()
    if config.data.is_absolute() and not loaded.location.is_absolute:
        raise UsageError(f"data: the unit runs as another user, for whom `~` is another directory, so give the absolute path {config.data}")
    if warning := loaded.location.warning():
        output.error_line(f"warning: {warning}")
    return unit(Path(sys.argv[0]).absolute(), file, data=config.data, node=config.node, cluster=config.cluster, user="quorate")


def _check(loaded: "Loaded") -> None:
    """Print that the settings are valid, or raise an error that names every problem."""
    from quorate.cluster.config.address_checks import reachability_problems
    from quorate.cluster.config.loading import unknown_variables
    from quorate.cluster.config.settings import ConfigError
    from quorate.cluster.node.process.main import check_log_file
    from quorate.cluster.node.security import check_start, exposure
    from quorate.cluster.node.services import make_machine
    from quorate.cluster.peers.member_discovery import member_file_problems

    config = loaded.config
    if found := [*loaded.doubts, *reachability_problems(config), *member_file_problems(config.discover), *unknown_variables()]:
        raise ConfigError("; ".join([*found, *filter(None, [exposure(config)])]))
    check_start(config)
    check_log_file(config)
    loaded.location.check()
    for group in (config, *map(config.of_group, config.groups)):
        make_machine(group.machine)
    if why := exposure(config):
        raise ConfigError(why)
    output.line(f"The configuration of {config.node} in cluster {config.cluster} is right.")
