"""A node inside a program: a cluster of one member in this process and its running event loop, and the client that speaks to it.

The rule: nothing listens, and nothing that belongs to the process is changed: no signal handler, no setting of the interpreter, no logging.
Client and node speak over a pair of connected sockets, so what a client can do with a cluster it can do here.
"""

import asyncio
import socket
import sys
from collections.abc import Callable, Sequence
from contextvars import Context
from dataclasses import replace
from os import PathLike
from pathlib import Path
from random import Random
from typing import TypeVar

from quorate import logs
from quorate.cluster.client.client import TIMEOUT_S, Client
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.scheduling import wait_until_ended
from quorate.cluster.config.data_location import DataLocation, data_path, has_data, location_warning
from quorate.cluster.config.setting_values import load_values
from quorate.cluster.config.settings import (
    DiskConfig,
    ExplicitConfig,
    HttpConfig,
    Listener,
    LogConfig,
    MemberConfig,
    NodeConfig,
    StoreConfig,
)
from quorate.cluster.node import engines
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.wire.tcp import Address
from quorate.errors import BadRequest
from quorate.protocols.core import Configuration, Core, Idling, Recovered
from quorate.protocols.raft import RaftOptions, raft

NAME = "embedded"
"""Of the cluster and of its node. Data directories carry it: it never changes."""
PLACE = f"{NAME}:1"
"""Stands where configurations need addresses; nothing listens there."""
LOG = LogConfig(segment_mib=4, snapshot_mib=8, keep_mib=0)
"""Segments are reserved whole, and a program's own data is small. There are no followers to keep anything for."""

TIMER_TICKS = 10
"""A tenth of a second: there are no peers, so only leases and other deadlines wait for the timer."""
T = TypeVar("T")


def embedded(data: str | PathLike[str], *, timeout: float = TIMEOUT_S, exactly_once: bool = True, quota_mib: int | None = None) -> Client:
    """A node in this process, with its data in the directory `data`, and a client of it.

        async with embedded("./.quorate") as client:
            await client.put("x", "1")

    or `client = await embedded(...)` and `await client.close()`. The directory is made at the first start, and found as it was left at the
    next, also after a crash. One process can have it at a time: DirectoryInUse names the one that has it. `timeout` and `exactly_once`
    are as with `connect`. `quota_mib` is the storage quota in MiB: by default it is derived from the process's memory, and 0 turns it off.

    A leading `~` in `data` is the home directory. A relative path starts at the working directory. A warning is logged if such a directory
    is created anywhere but beside the program's script, or although the program has data in another directory.
    """
    try:
        directory = data_path(data)
    except ValueError as error:
        raise BadRequest(f"data: {error}") from None
    return EmbeddedClient(directory, timeout=timeout, exactly_once=exactly_once, quota_mib=quota_mib)


class EmbeddedClient(Client):
    """Use `embedded` to make one. Its node runs from `start` to `close`."""

    def __init__(self, data: Path, *, timeout: float, exactly_once: bool, quota_mib: int | None = None) -> None:
        try:
            self._store_settings = load_values(StoreConfig, {"quota_mib": quota_mib})
        except ValueError as error:
            raise BadRequest(str(error)) from None
        super().__init__(
            [PLACE], timeout=timeout, exactly_once=exactly_once, resolve=_resolve, connect=self._connect_pair, credentials=Credentials()
        )
        self._starts_on_enter = True
        self._data = data
        self._node: Node | None = None
        self._running: asyncio.Task[None] | None = None
        """The node's life; None before it, after it, and in a forked child."""

    async def start(self, *, timeout: float | None = None) -> Client:
        """Open the data directory, which takes as long as there is data, and reach the node. A StorageError says why it cannot be used."""
        if self._network.is_closed:
            await self._stop_node()
            self._reopen_if_closed()
        elif self._running is not None:
            return await super().start(timeout=timeout)
        if not self._data.is_absolute():
            _warn_of_relative_path(_configuration(self._data, self._store_settings))
            self._data = self._data.absolute()  # The program may change its working directory before it reopens the client.
        loop = asyncio.get_running_loop()
        hosts_or_ended: asyncio.Future[None] = loop.create_future()

        def tell(_: object = None) -> None:
            if not hosts_or_ended.done():
                hosts_or_ended.set_result(None)

        # Not the caller's context: the node would keep what is in it for as long as it runs.
        context = Context()
        context.run(logs.use_application_logging)
        around = Environment(make_core=_make_core, has_ports=False, timer_ticks=TIMER_TICKS, on_hosting=tell)
        node = self._node = context.run(Node, _configuration(self._data, self._store_settings), around)
        running = self._running = loop.create_task(self._run(node), context=context)
        running.add_done_callback(tell)
        try:
            await hosts_or_ended
            if running.done():
                running.result()
            return await super().start(timeout=timeout)
        except BaseException:
            await self._stop_node()
            raise

    async def close(self) -> None:
        """End the session, the connection and the node; then the directory is free for another process."""
        try:
            await super().close()
        finally:
            await self._stop_node()

    async def _run(self, node: Node) -> None:
        """The node's life. Whatever ends it, the end of the event loop included, ends the client first, which would look for it again."""
        running = asyncio.create_task(node.run())
        try:
            await asyncio.wait([running])
        finally:
            self._network.closed_because = "this client is closed, and its node has ended; begin anew"
            self.abort()
            node.stop()
            await wait_until_ended(running)
        try:
            running.result()
        except ExceptionGroup as group:
            # The node's task group wraps what ended it; the first cause is the one to tell.
            raise group.exceptions[0] from None

    async def _stop_node(self) -> None:
        running, self._running = self._running, None
        if running is not None and self._node is not None:
            self._node.stop()
            await wait_until_ended(running)
            if not running.cancelled():
                running.exception()  # whoever waited for the node was told

    async def _connect_pair(self, make_protocol: Callable[[], Connection], _: Sequence[Address]) -> tuple[asyncio.Transport, Connection]:
        if self._node is None or self._running is None or self._running.done():
            raise OSError("the embedded node is not running; start it with `await client` or `async with client`")
        own, of_node = socket.socketpair()
        try:
            await self._node.ports.attach(of_node)
        except BaseException:
            own.close()
            of_node.close()
            raise
        return await asyncio.get_running_loop().create_unix_connection(make_protocol, sock=own)

    def _on_forked(self) -> None:
        super()._on_forked()
        if self._node is not None and self._running is not None:
            self._running = None
            self._node.leave_to_parent()
            self._network.closed_because = (
                "this client and its node began before fork(), and run in the parent process; "
                "in the child, begin anew with another data directory"
            )


def _warn_of_relative_path(config: NodeConfig) -> None:
    """Unlike a node, a program is not refused, because it may keep separate data in each working directory on purpose."""
    main_file = getattr(sys.modules.get("__main__"), "__file__", None)
    script = Path(main_file).resolve() if main_file else None
    location = DataLocation(config, str(config.data), script)
    # An interactive session, a notebook or `python -c` has no script, so the working directory is the only place that it belongs to.
    is_at_home = script is None or script.parent == Path.cwd()
    warning, elsewhere = location_warning(config.data), location.data_elsewhere()
    if warning and (elsewhere or not is_at_home or has_data(config.data)):
        logs.application_logger().warning(
            "check the data directory", what=f"{warning}; there is data in {elsewhere}" if elsewhere else warning
        )
    if not is_at_home:
        location.record()


def _configuration(data: Path, store: StoreConfig) -> NodeConfig:
    return ExplicitConfig(
        cluster=NAME,
        node=NAME,
        data=data,
        peer=Listener(listen=PLACE),
        client=Listener(listen=PLACE),
        http=HttpConfig(enabled=False),
        members={NAME: MemberConfig(number=1, peer=PLACE, client=PLACE)},
        log=LOG,
        store=store,
        disk=DiskConfig(reserve_mib=0),
    )


def _make_core(config: NodeConfig, initial: Configuration, rng: Random, incarnation: int, recovered: Recovered) -> Core:
    """Raft that leads at once.

    After a restart a voter helps nobody to lead, itself included, until the lease is over that it may have promised to the leader before.
    The only leader that there ever was is this node in an earlier life, which is over: so that time counts as passed."""
    options = engines.options_of(config)
    assert isinstance(options, RaftOptions), options
    options = replace(options, storage=recovered.storage)
    core = raft(config.node, initial, options, rng, incarnation, recovered.promise, recovered.snapshot, recovered.entries)
    assert isinstance(core, Idling), core
    ticks = options.promise_ticks + options.failover_ticks_max
    core.tick(ticks, turns=ticks)
    return core


async def _resolve(host: str, port: int) -> Sequence[Address]:
    return [(socket.AF_UNIX, socket.SOCK_STREAM, 0, "", (host, port))]
