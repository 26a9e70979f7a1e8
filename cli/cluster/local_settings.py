"""Reads and checks the settings that `quorate up` gives its nodes. Invariant: a requested setting takes effect or is refused."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
lazy import tomllib

from quorate.cli.cluster.node_start import parse_settings
from quorate.cli.exits import UsageError, require_complete
from quorate.units import LENGTH_MAX
lazy from quorate.cluster.config.address_checks import address_problem
lazy from quorate.cluster.config.loading import load
lazy from quorate.cluster.config.setting_values import Converter
lazy from quorate.cluster.config.settings import GROUPS_MAX, NodeConfig
lazy from quorate.cluster.local import LocalCluster
lazy from quorate.cluster.local.directory import ClusterRecord, NodeRecord, Settings, node_settings
lazy from quorate.cluster.node.security import check_exposure
lazy from quorate.cluster.node.services import settings_of_services

FAULT_SETTINGS = ("faults.files=true", "faults.admin=true")
MANAGED_SETTINGS = {
    "data": "use --data",
    "engine": "use --engine",
    "members": "use --nodes",
    "node": "the nodes are named n1, n2 and so on",
    "join": "add a node with `quorate start --new`",
    **{f"{port}.listen": "to choose addresses, run each node with `quorate node`" for port in ("peer", "client", "http")},
}
"""The settings that `--set` refuses, with the alternatives. They would contradict the cluster's record of its nodes."""


def requested(settings: Sequence[str], groups: str | None, *, faults: bool) -> dict[str, object]:
    """Returns the settings of --set, --groups and --faults, with the types that a `ClusterRecord` stores. `check` validates them."""
    chosen = Converter().convert(NodeConfig, parse_settings([*(FAULT_SETTINGS if faults else ()), *settings]))
    given = {*chosen, *(f"{name}.{inner}" for name, section in chosen.items() for inner in _mapping(section))}
    for name in given & MANAGED_SETTINGS.keys():
        raise UsageError(f"--set {name}: this command chooses that setting itself; {MANAGED_SETTINGS[name]}")
    if groups is not None:
        chosen["groups"] = {**_groups(groups), **_mapping(chosen.get("groups"))}
    return chosen


def _groups(words: str) -> dict[str, object]:
    """Returns the groups that `--groups` specifies, each with empty settings."""
    if not words.strip().isdecimal():
        return {name: {} for name in re.split(r"\s*,\s*|\s+", words.strip())}
    if len(words) > LENGTH_MAX or int(words) > GROUPS_MAX:
        raise UsageError(f"--groups can create at most {GROUPS_MAX:,} groups, got {words:.40}")
    return {f"g{number}": {} for number in range(1, int(words) + 1)}


def _mapping(value: object) -> Mapping[str, object]:
    return value if isinstance(value, Mapping) else {}


def require_effect(cluster: LocalCluster, wanted: Settings) -> None:
    """Refuses settings that a node would not get, because it overrides them or is already running with others."""
    for name, node in cluster.record.remaining.items():
        overridden = [f"{name} has its own value of {each}" for each in _differences(wanted, node.settings, absent_differs=False)]
        require_complete(overridden, f"omit that setting, or change it in {cluster.directory.record_path}", has_acted=False)
        if node.running:
            started = tomllib.loads(cluster.directory.config_path(name).read_text("utf-8"))
            late = [f"{name} is running without the requested {each}" for each in _differences(wanted, started, absent_differs=True)]
            require_complete(late, "stop the cluster with `quorate down`, and then run this command again", has_acted=False)


def _differences(wanted: Mapping[str, object], found: Mapping[str, object], *, absent_differs: bool) -> Iterator[str]:
    """Yields the dotted names of the wanted settings that have another value in `found`."""
    for name, value in wanted.items():
        if isinstance(value, Mapping) and value:
            yield from (f"{name}.{inner}" for inner in _differences(value, _mapping(found.get(name)), absent_differs=absent_differs))
        elif (value not in ({}, found[name])) if name in found else absent_differs:
            yield name


def check(settings: Settings, engine: str) -> None:
    """Validates the settings, so that a mistake is reported before any node starts."""
    sample = ClusterRecord("local", engine, {"n1": NodeRecord(1, "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")}, dict(settings))
    config = load(None, node_settings(sample, "n1", Path(os.devnull)), settings_of_services())
    check_exposure(config)
    advertised = {"peer.advertise": config.peer.advertise, "client.advertise": config.client.advertise}
    for name, address in (advertised | {f"routes.{name}": address for name, address in config.routes.items()}).items():
        if address and (problem := address_problem(address)):
            raise UsageError(f"{name}: {problem}")
