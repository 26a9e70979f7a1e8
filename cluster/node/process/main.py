"""Runs a node as a process. Sets up garbage collection, threads and signal handling around the event loop."""

import asyncio
import gc
import os
import signal
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from threading import Thread

import uvloop

from quorate import logs
from quorate.clock import sleep_blocking, thread_time
from quorate.cluster.config.loading import unknown_variables
from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.node.capacity.open_files import raise_limit
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.node.process import garbage, hangup, systemd
from quorate.cluster.node.process.startup import resume_garbage_collection
from quorate.errors import QuorateError

SWITCH_INTERVAL_S = 0.0005
"""The longest time for which the event loop can hold the GIL while the log thread is waiting for it.

The log thread needs the GIL for a few microseconds after each sync.
"""
DISK_THREADS_MAX = 64
"""The number of disk operations outside the log that can run at once. Threads are started only when needed."""
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
STOP_WITHIN_S = 8.0
"""The maximum time from the stop signal until the process exits, even if the disk hangs. Docker kills a container after 10 s."""


def _stop_on_signal(stop: Callable[[], object], within_s: float) -> None:
    """Calls `stop` when one of `STOP_SIGNALS` arrives, and forces the process to exit if it is still running `within_s` seconds later.

    A separate thread waits for the signal, because the event loop might be blocked on an unresponsive disk.
    """

    def wait() -> None:
        signal.sigwait(STOP_SIGNALS)
        with suppress(RuntimeError):  # The loop is closed, so the node is already shutting down.
            stop()
        sleep_blocking(within_s)
        reason = f"still running {within_s:g} s after the stop signal; the disk may be unresponsive"
        # Log from another thread, because the log file might be on the unresponsive disk too.
        logging = Thread(target=logs.logger().error, args=("exiting without a clean shutdown",), kwargs={"reason": reason}, daemon=True)
        logging.start()
        logging.join(1)
        os._exit(1)

    Thread(target=wait, name="signals", daemon=True).start()


def _reload_on_signal(node: Callable[[], Node], loop: asyncio.AbstractEventLoop) -> None:
    """Reopens the log and reloads the certificates on each SIGHUP.

    A dedicated thread handles the signal, because opening a file can block.
    """
    log = logs.logger().bind(node=node().name)

    def reload(log_file: str) -> None:
        log.info("reloaded", signal="SIGHUP", certificates=node().security.reload_certificates(), log=log_file)

    def wait() -> None:
        while True:
            signal.sigwait([signal.SIGHUP])
            with suppress(RuntimeError):  # The loop is closed, and the process is about to exit.
                loop.call_soon_threadsafe(reload, hangup.reopen_log())

    Thread(target=wait, name="hangups", daemon=True).start()


def _disk_threads() -> Callable[[Callable[[], None]], None]:
    """Returns a function that runs disk work on reused threads. A busy node would otherwise start more than ten threads a second."""
    pool = ThreadPoolExecutor(DISK_THREADS_MAX, "disk")
    return lambda work: pool.submit(work).add_done_callback(Future.result)  # The callback makes the pool log an exception.


def check_log_file(config: NodeConfig) -> None:
    """Raises `ConfigError` if `logging.file` cannot be written. The check does not create the file."""
    if (file := config.logging.file) is None:
        return
    if file.is_dir() or not (os.access(file, os.W_OK) if file.exists() else file.parent.is_dir() and os.access(file.parent, os.W_OK)):
        raise ConfigError(f"logging.file = {file} cannot be written; choose a file in a directory that exists and is writable by this user")


def run(
    config: NodeConfig, environment: Environment | None = None, *, stop_within_s: float = STOP_WITHIN_S, warnings: Sequence[str] = ()
) -> int:
    """Runs one node until SIGTERM or SIGINT, and returns the exit code.

    `warnings` are messages about the node's settings. They are logged before the node starts.
    """
    # Blocked signals stay pending until the signal thread takes them. New threads inherit the mask.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    hangup.block_signal()
    if config.logging.file is not None:
        check_log_file(config)
        hangup.log_to(config.logging.file)
    logs.configure(config.node, form=config.logging.format, level=config.logging.level)
    raise_limit()
    for what in unknown_variables():
        logs.logger().warning("unknown variable", what=what)
    # A warning might report a new, empty data directory, so these warnings must be visible at every log level.
    report = logs.logger().error if config.logging.level == "error" else logs.logger().warning
    for what in warnings:
        report("check the settings", what=what)
    resume_garbage_collection()
    garbage.take_over()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    try:
        environment = environment or Environment(in_background=_disk_threads(), cpu_s=thread_time, timer_rests=True)
        return uvloop.run(_run(config, environment, stop_within_s))
    except (QuorateError, OSError) as error:
        logs.logger().error("cannot run", reason=str(error))
        return 1


async def _run(config: NodeConfig, environment: Environment, stop_within_s: float) -> int:
    try:
        node, loop = Node(config, environment), asyncio.get_running_loop()
        _stop_on_signal(lambda: loop.call_soon_threadsafe(lambda: node.stop()), stop_within_s)
        _reload_on_signal(lambda: node, loop)
        garbage.collect_periodically(
            environment.rng, config.timing.election_timeout_ms, is_leader=lambda: any(replica.is_leader for replica in node.replicas)
        )
        notifying = asyncio.create_task(systemd.notify_when_ready(lambda: node.is_serving))
        try:
            while (code := await node.run()) == 0 and node.starts_again and not node.stopping.is_set():
                node = Node(config, environment)
                gc.unfreeze()  # The state of the previous node is garbage now.
            return code
        finally:
            notifying.cancel()
    except ExceptionGroup as group:
        # The task group wraps the errors that stopped it. Report the first one.
        raise group.exceptions[0] from None
