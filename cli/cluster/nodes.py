"""`quorate node`: runs one node in this process, configured by a file, the environment and flags."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.cluster.node_start import NodeOptions, load_config, run_node
from quorate.cli.exits import ExitWith, UsageError
lazy from quorate.cluster.config.address_checks import reachability_problems
lazy from quorate.cluster.config.loading import LoadedConfig, unknown_variables
lazy from quorate.cluster.config.settings import ConfigError
lazy from quorate.cluster.node.process.main import check_log_file
lazy from quorate.cluster.node.process.systemd import unit
lazy from quorate.cluster.node.security import check_start
lazy from quorate.cluster.node.services import make_machine
lazy from quorate.cluster.peers.member_discovery import member_file_problems


def add_to(app: typer.Typer) -> None:
    app.command("node", rich_help_panel="Nodes")(node)


def node(
    config: Annotated[
        Path | None,
        typer.Option("--config", metavar="FILE", help="The TOML configuration file. Without it, only the environment and flags are used."),
    ] = None,
    data: Annotated[str | None, typer.Option("--data", metavar="DIR", help="The node's data directory.")] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="NAME=VALUE", help="Override a setting, such as `timing.lease_ms=200`. May be repeated."),
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Validate the settings and exit. Exits with code 2 on any error or warning.")
    ] = False,
    print_unit: Annotated[bool, typer.Option("--print-unit", help="Print a systemd unit that runs this node, and exit.")] = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
) -> None:
    """Run one node in this process.

    The node runs until SIGTERM or Ctrl-C. It then transfers leadership, flushes its data and exits with code 0. It exits with code 1 if it
    cannot start or continue, and with code 2 if its settings are invalid. The last line of output gives the reason.

    Settings are read from the file, then from QUORATE_* environment variables (such as QUORATE_TIMING__LEASE_MS=200), and then from flags.
    Later sources take precedence.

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
            raise UsageError(
                "--print-unit cannot be combined with --data or --set, because the systemd unit reads only the configuration "
                "file; move those values into the file"
            )
        output.line(_unit(config, loaded).rstrip())
    elif check:
        _check(load_config(options))
    else:
        raise ExitWith(run_node(options))


def _unit(file: Path | None, loaded: LoadedConfig) -> str:
    config = loaded.config
    if file is None:
        raise UsageError("--print-unit requires --config FILE, because the systemd unit refers to that file")
    loaded.location.check()
    if config.data.is_absolute() and not loaded.location.is_absolute:
        raise UsageError(
            f"the `data` setting must not use `~`, because the systemd unit runs as another user; specify the absolute path {config.data}"
        )
    if warning := loaded.location.warning():
        output.error_line(f"warning: {warning}")
    return unit(Path(sys.argv[0]).absolute(), file, data=config.data, node=config.node, cluster=config.cluster, user="quorate")


def _check(loaded: LoadedConfig) -> None:
    """Validates the settings and prints a confirmation. Raises an error that lists the problems if the settings are invalid."""
    config = loaded.config
    found = [*loaded.soft_errors, *reachability_problems(config), *member_file_problems(config.discover), *unknown_variables()]
    try:
        check_start(config)
    except ConfigError as error:
        found.append(error.message)
    if found:
        raise ConfigError("; ".join(found))
    check_log_file(config)
    loaded.location.check()
    for group in (config, *map(config.for_group, config.groups)):
        make_machine(group.machine)
    output.line(f"The configuration of {config.node} in cluster {config.cluster} is valid.")
