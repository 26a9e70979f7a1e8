"""Starts the node for `quorate node` without importing Typer or any other subcommand.

`main` calls this module directly for the simple command lines that systemd, Docker and `LocalCluster` use. All other command lines,
including invalid ones, are parsed by Typer and nodes.py, which then call this module to start the node.
"""

from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from quorate.cli.exits import UsageError
from quorate.cluster.node.capacity.memory_limits import conserve_thread_memory
from quorate.cluster.node.process.startup import hiding_module
from quorate.cluster.node.process.termination import exit_when_stdin_closes
from quorate.platforms import require_node_support
lazy from quorate.cluster.config.address_checks import reachability_problems
lazy from quorate.cluster.config.loading import LoadedConfig, load_with_origin
lazy from quorate.cluster.config.setting_values import parse_toml
lazy from quorate.cluster.node.process.main import run
lazy from quorate.cluster.node.security import check_start
lazy from quorate.cluster.node.services import listeners_of_services, settings_of_services

SETTING_PARTS_MAX = 8


class NodeOptions(NamedTuple):
    """The options of `quorate node` that determine how the node runs."""

    config: Path | None = None
    data: str | None = None
    settings: tuple[str, ...] = ()
    until_stdin_closes: bool = False


def parse_plain(words: Sequence[str]) -> NodeOptions | None:
    """Parses the arguments that follow `quorate node`. Returns None if any argument is malformed or has no corresponding field in
    `NodeOptions`.
    """
    options = NodeOptions()
    remaining = iter(words)
    for word in remaining:
        if word == "--until-stdin-closes":
            options = options._replace(until_stdin_closes=True)
            continue
        name, separator, value = word.partition("=")
        if not separator:
            value = next(remaining, "")
        if not value or value.startswith(("-", "~")):
            return None
        if name == "--config":
            options = options._replace(config=Path(value))
        elif name == "--data":
            options = options._replace(data=value)
        elif name == "--set":
            options = options._replace(settings=(*options.settings, value))
        else:
            return None
    return options


def load_config(options: NodeOptions) -> LoadedConfig:
    """Loads the configuration from the file, the environment and the flags. Raises ConfigError or UsageError if a setting is invalid."""
    flags = dict(parse_settings(options.settings))
    if options.data:
        flags["data"] = options.data
    return load_with_origin(options.config, flags, settings_of_services(), listeners_of_services)


def run_node(options: NodeOptions) -> int:
    """Runs a node until it is stopped, and returns the exit code."""
    require_node_support()
    conserve_thread_memory()  # This must precede the first thread.
    if options.until_stdin_closes:
        exit_when_stdin_closes()
    # If Rich and Pygments are available, structlog imports them to render tracebacks. A node logs plain tracebacks and needs neither.
    with hiding_module("rich"):
        import_module("structlog")
    config, location, soft_errors = load_config(options)
    check_start(config)
    location.check()
    location.record()
    return run(config, warnings=[*soft_errors, *filter(None, [location.warning()]), *reachability_problems(config)])


def parse_settings(settings: Sequence[str]) -> Mapping[str, object]:
    """Parses NAME=VALUE settings into nested dictionaries.

    For example, `["timing.lease_ms=200"]` becomes `{"timing": {"lease_ms": 200}}`. A value that is not valid TOML is kept as a string.
    """
    result: dict[str, object] = {}
    for setting in settings:
        name, separator, text = setting.partition("=")
        parts = name.strip().split(".")
        if not separator or not all(parts) or len(parts) > SETTING_PARTS_MAX:
            raise UsageError(f"--set must have the form NAME=VALUE, such as timing.lease_ms=200, got {setting!r}")
        section = result
        for part in parts[:-1]:
            below = section.setdefault(part, {})
            if not isinstance(below, dict):
                raise UsageError(
                    f"cannot set {name}, because an earlier --set gave {part} a value that cannot contain nested settings; remove "
                    "one of the two --set options"
                )
            section = below
        section[parts[-1]] = _value(text.strip())
    return result


def _value(text: str) -> object:
    try:
        value = parse_toml(f"value = {text}")["value"]
    except ValueError:
        return text
    return value if isinstance(value, (str, int, float, bool, list, dict)) else text
