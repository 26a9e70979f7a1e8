"""Selects a target from a program's arguments, as the `quorate` command does. The chaos scripts and the watchdogs use it."""

import argparse
import os
import sys
from collections.abc import Sequence
from functools import partial

from quorate.cluster.local import LocalCluster
from quorate.cluster.targets import ComposeCluster, RemoteCluster, Target
from quorate.errors import BadRequest
from quorate.waits import reporting


def add_target_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--data", metavar="DIR", help="use the running local cluster in this directory")
    group.add_argument("--compose", action="store_true", help="use the running Docker Compose project")
    group.add_argument("--endpoints", metavar="HOST:PORT,...", help="use the cluster at these client addresses")
    parser.add_argument("--proxy", metavar="HOST:PORT", help="the fault proxy of the cluster at --endpoints or $QUORATE_ENDPOINTS")


def selected_target(options: argparse.Namespace) -> Target | None:
    """Opens the target that the options name, if any."""
    if options.proxy is not None and (options.compose or options.data is not None):
        raise BadRequest("--proxy cannot be combined with --compose or --data, which find the cluster's own proxy; omit --proxy")
    if options.compose:
        cluster = ComposeCluster()
        with reporting(partial(print, file=sys.stderr)):
            cluster.wait_started()
        return cluster
    if options.endpoints is not None or options.proxy is not None:
        endpoints = os.environ.get("QUORATE_ENDPOINTS", "") if options.endpoints is None else options.endpoints
        return RemoteCluster(endpoints, proxy=options.proxy or "")
    return None if options.data is None else LocalCluster.open(options.data, attached=False)


def reopen(options: Sequence[str]) -> Target:
    """Opens a target in another process, given its `Target.options`."""
    parser = argparse.ArgumentParser()
    add_target_options(parser)
    target = selected_target(parser.parse_args(options))
    assert target is not None, options
    return target
