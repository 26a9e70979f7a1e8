"""Writes the `docker compose up` command that reproduces a running project.

`up` recreates every container whose variables differ. Advice that omitted a variable would therefore change the cluster's engine, size or
ports, so all advice to run `up` on an existing project comes from here.
"""

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from quorate.cluster.targets.docker import Container

MAIN_FILE, PROXY_FILE, ETCD_FILE = "docker-compose.yml", "docker-compose.proxy.yml", "docker-compose.etcd.yml"
SETTINGS = {"QUORATE_LOG__SEGMENT_MIB": "64", "QUORATE_LOG__SNAPSHOT_MIB": "32", "QUORATE_LOG__KEEP_MIB": "8"}
"""The node settings that the Compose files take from variables of the same name, and their defaults."""
DEFAULTS = {
    **SETTINGS,
    "QUORATE_IMAGE": "quorate:local",
    "QUORATE_CONTROL": "8474",
    **{f"QUORATE_PORT_{number}": f"700{number}" for number in range(1, 6)},
    **{f"QUORATE_HTTP_PORT_{number}": f"720{number}" for number in range(1, 6)},
    **{f"QUORATE_DTM_PORT_{number}": f"730{number}" for number in range(1, 6)},
    **{f"QUORATE_ETCD_PORT_{number}": port for number, port in enumerate(("2379", "22379", "32379", "24379", "25379"), 1)},
}
"""The defaults in the Compose files of all variables but the engine, the size, and QUORATE_COMPILED, which only `--build` uses."""


def setting_variable(name: str) -> str:
    """Returns the variable of a node setting such as `log.keep_mib`."""
    return f"QUORATE_{name.upper().replace('.', '__')}"


def variables(nodes: Mapping[str, Container], proxy: Container | None) -> dict[str, str]:
    """Returns the image, ports and settings that the containers were created with, except those that `up` would choose anyway."""
    found = {"QUORATE_IMAGE": next(iter(nodes.values())).image, "QUORATE_CONTROL": proxy.host_address("8474") if proxy else ""}
    for name, node in nodes.items():
        found |= {variable: node.environment.get(variable, "") for variable in SETTINGS}
        found[f"QUORATE_PORT_{name[1:]}"] = node.environment.get("QUORATE_CLIENT__ADVERTISE", "")
        found[f"QUORATE_HTTP_PORT_{name[1:]}"] = node.host_address("7201")
        found[f"QUORATE_ETCD_PORT_{name[1:]}"] = node.host_address("2379")
        found[f"QUORATE_DTM_PORT_{name[1:]}"] = node.host_address("36789")
    values = {name: value if name == "QUORATE_IMAGE" else value.rpartition(":")[2] for name, value in found.items()}
    return {name: value for name, value in values.items() if name in DEFAULTS and value not in ("", os.environ.get(name) or DEFAULTS[name])}


def up_command(compose: str, values: Mapping[str, str], files: Sequence[Path], *options: str) -> str:
    """Returns the command line. It names the files unless Compose would select them by itself."""
    selected = [Path(each).name for each in (os.environ.get("COMPOSE_FILE") or MAIN_FILE).split(os.pathsep)]
    named = [] if [file.name for file in files] == selected else [word for file in files for word in ("--file", _shortest(file))]
    assignments = [f"{name}={shlex.quote(value)}" for name, value in values.items()]
    return " ".join([*assignments, compose, shlex.join([*named, "up", *options, "--detach"])])


def _shortest(file: Path) -> str:
    return str(file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file)
