"""A node as a service of systemd: its unit, and the notice that it serves (sd_notify)."""

import asyncio
import os
import shlex
import socket
from collections.abc import Callable
from pathlib import Path

from quorate.logs import logger

POLL_S = 0.1
UNIT = """\
# Made by: quorate node --config {config} --print-unit
[Unit]
Description=Quorate node {node} of the cluster {cluster}
After=network-online.target
Wants=network-online.target
RequiresMountsFor={data}
# The start limit counts manual restarts too, so it is off. RestartSec keeps a failing node from restarting in a tight loop.
StartLimitIntervalSec=0

[Service]
# Started means that it serves. Before that it may wait for the other nodes, for as long as these need.
Type=notify
TimeoutStartSec=infinity
ExecStart={program} node --config {config}
ExecReload=/bin/sh -c 'kill -HUP $MAINPID'
User={user}
{working_directory}Restart=on-failure
RestartSec=10
# Wrong settings.
RestartPreventExitStatus=2
LimitNOFILE=65536
# Makes /var/lib/quorate for the user.
StateDirectory=quorate
StateDirectoryMode=0750
NoNewPrivileges=yes
ProtectSystem=full

[Install]
WantedBy=multi-user.target
"""


def unit(program: Path, config: Path, *, data: Path, node: str, cluster: str, user: str) -> str:
    """Returns the text of the unit. For a relative `data` it keeps the current working directory, which systemd reads without quotes."""
    working_directory = "" if data.is_absolute() else f"WorkingDirectory={str(Path.cwd()).replace('%', '%%')}\n"
    paths = {"program": _quoted(program), "config": _quoted(config), "data": _quoted(data)}
    return UNIT.format(**paths, node=node, cluster=cluster, user=user, working_directory=working_directory)


def _quoted(path: Path) -> str:
    return shlex.quote(str(path.absolute())).replace("%", "%%")


async def tell_when_ready(is_ready: Callable[[], bool]) -> None:
    """Does nothing where systemd has not asked for it."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    while not is_ready():  # noqa: ASYNC110  # readiness depends on time, so no event announces it
        await asyncio.sleep(POLL_S)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
            notices.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)
    except OSError as error:
        logger().warning("systemd was not notified that the node is ready", socket=address, reason=str(error))
