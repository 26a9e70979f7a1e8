"""`quorate lock`, `locks` and `elect`: locks and leader elections for shell scripts and operators.

`lock` and `elect` use the exit codes of timeout(1), so that a script can tell whether its command ran.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, HintedError, UsageError, explain, system_error
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.clock import unix_ms
from quorate.errors import BadRequest, QuorateError
from quorate.platforms import USE_WSL, require_unix
from quorate.primitives.errors import Busy
from quorate.text import visible
from quorate.units import format_duration
from quorate.waits import waiting_for

if TYPE_CHECKING:
    from quorate.cli.primitives.held_command import SignalForwarder
    from quorate.cluster.client import Client
    from quorate.primitives.backends.interface import Contender
    from quorate.primitives.backends.keys.backend import KeyBackend
    from quorate.primitives.coordination.lock_status import WaitEdge, WaitQueue
    from quorate.primitives.coordination.locks import Grant

TTL_S = 10.0
"""The default TTL, which is the same as in the Python API."""
TTL_S_MIN = 1.0
"""The minimum TTL. A shorter TTL would leave a command too little time to exit after SIGTERM."""
TASK_VARIABLE = "QUORATE_TASK"
"""The environment variable that passes a task ID to nested `quorate lock` commands. The shared ID allows deadlocks between scripts to be
detected.
"""
SHOWN_WAITERS_MAX = 3
"""The maximum number of waiters that the table names for each lock."""


class CommandExit(IntEnum):
    """The exit codes that Quorate returns when the wrapped command cannot be started or cannot be run to completion."""

    NOT_OBTAINED = 124
    NO_LOCK = 125
    NOT_RUNNABLE = 126
    NOT_FOUND = 127


Execute = Callable[["Grant"], Awaitable[int | None]]
"""A function that runs the command under a grant. It returns the exit code, or None if the lock was lost."""
NameArgument = Annotated[
    str,
    typer.Argument(metavar="NAME", show_default=False, help="The name of the shared resource. All participants must use the same name."),
]
TtlOption = Annotated[
    float,
    typer.Option(
        "--ttl",
        min=TTL_S_MIN,
        max=3600,
        metavar="SECONDS",
        help="The time until the lease expires if this process is disconnected or killed.",
    ),
]


@common_options(timeout=None, json=False)
def lock(
    invocation: Invocation,
    name: NameArgument,
    command: Annotated[list[str], typer.Argument(metavar="COMMAND", show_default=False, help="The command to run. Put `--` before it.")],
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            "-t",
            min=0,
            max=86_400,
            metavar="SECONDS",
            help="How long to wait for the lock. With 0, do not wait. Default: forever, or 0 with --once-per.",
        ),
    ] = None,
    ttl: TtlOption = TTL_S,
    permits: Annotated[
        int | None,
        typer.Option("--permits", min=1, metavar="N", show_default=False, help="Use a semaphore that lets N commands run at once."),
    ] = None,
    shared: Annotated[
        bool,
        typer.Option("--shared", help="Acquire a shared (read) lock. Shared holders can run together, but not with an exclusive holder."),
    ] = False,
    once_per: Annotated[
        str | None,
        typer.Option("--once-per", metavar="PERIOD", help="Run the command once per calendar period, such as 15min, 1d, 1w or month."),
    ] = None,
    timezone: Annotated[
        str, typer.Option("--timezone", metavar="ZONE", help="The time zone of the periods, such as Europe/Berlin.")
    ] = "UTC",
    tolerance: Annotated[
        float | None,
        typer.Option(
            "--tolerance",
            min=0,
            metavar="SECONDS",
            help="How early a call can be and run at once for the next period. By default, a call up to 30 s early waits for it.",
        ),
    ] = None,
    at_most_once: Annotated[bool, typer.Option("--at-most-once", help="Do not repeat a failed or interrupted run in its period.")] = False,
    skipped_code: Annotated[
        int, typer.Option("--skipped-code", min=0, max=255, metavar="N", help="The exit code if --once-per skips the command.")
    ] = 0,
) -> None:
    """Run a command while holding a distributed lock. Waiters acquire the lock in order of arrival.

    The command receives its fencing token in $QUORATE_FENCE. Signals are forwarded to the command and its children. If the lock can no
    longer be renewed, these processes get SIGTERM shortly before the lock expires and SIGKILL when it expires. This happens even if
    `quorate` itself is paused. If it is killed, they get SIGKILL at once.

    With --once-per, the command is skipped if it has succeeded on any host in the current period, or if the lock is held. `quorate runs`
    shows the recorded runs.

    Exits with the command's exit code, or with 124 if the wait for the lock timed out, 125 if the cluster is unreachable or the lock was
    lost, 126 if the command cannot be run, or 127 if the command is not found.

    Examples:

    - `quorate lock deploy -- ./deploy.sh production`
    - `quorate lock backup --timeout 0 -- pg_dump -f backup.sql`
    - `quorate lock gpu --permits 4 -- python train.py`
    - `quorate lock nightly-report --once-per 1d -- ./report.sh`
    """
    if shared and permits is not None:
        raise UsageError("--shared and --permits cannot be combined, because a semaphore has no shared holders")
    if once_per is None and (timezone != "UTC" or tolerance is not None or at_most_once or skipped_code):
        raise UsageError("--timezone, --tolerance, --at-most-once and --skipped-code can be used only with --once-per")
    if once_per is not None:
        if shared or permits is not None:
            raise UsageError("--once-per needs an exclusive lock, so it cannot be combined with --shared or --permits")

        async def run_once(backend: "KeyBackend", execute: Execute) -> int:
            from quorate.primitives.coordination.once import OncePerPeriod, Skipped

            job = OncePerPeriod(
                name,
                period=once_per,
                on=backend,
                timezone=timezone,
                tolerance=tolerance,
                at_most_once=at_most_once,
                ttl=ttl,
                timeout=timeout or 0,
            )
            async with job._attempt(on_loss="event") as attempt:
                if isinstance(attempt, Skipped):
                    output.error_line(f"skipped: {attempt.message}")
                    return skipped_code
                if (code := await execute(attempt)) != 0:
                    raise ExitWith(CommandExit.NO_LOCK if code is None else code)
            return Exit.OK

        _run(invocation, run_once, command, ttl)

    def acquire(backend: "KeyBackend") -> "Awaitable[Grant]":
        from quorate.primitives.coordination.locks import BaseLock, Lock, ReadWriteLock, Semaphore

        primitive: BaseLock = Lock(name, on=backend, ttl=ttl, timeout=timeout)
        if permits is not None:
            primitive = Semaphore(name, permits=permits, on=backend, ttl=ttl, timeout=timeout)
        elif shared:
            primitive = ReadWriteLock(name, on=backend, ttl=ttl, timeout=timeout).read()
        return primitive.acquire()

    _run(invocation, partial(_hold, f"the lock {name!r}", acquire), command, ttl)


@common_options(timeout=None)
def elect(
    invocation: Invocation,
    name: NameArgument,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="COMMAND", show_default=False, help="The command to run. Put `--` before it.")
    ] = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Print the current leader and every change of leader, instead of running a command.")
    ] = False,
    ttl: TtlOption = TTL_S,
) -> None:
    """Run a command while this process is the elected leader. Only one candidate is the leader at a time.

    If leadership is lost, the command gets SIGTERM and then SIGKILL, as with `quorate lock`. The command is started again when this process
    is re-elected. When the command exits on its own, this process exits too, and another candidate can become the leader.

    Exits with the command's exit code, or with 125 if the cluster is unreachable, 126 if the command cannot be run, or 127 if the command
    is not found.

    Examples:

    - `quorate elect scheduler -- python scheduler.py`
    - `quorate elect scheduler --watch`
    """
    if watch == bool(command):
        raise UsageError("specify either --watch or a command to run (after `--`), but not both")

    def campaign(backend: "KeyBackend") -> "Awaitable[Grant]":
        from quorate.primitives.coordination.election import Election

        return Election(name, on=backend, ttl=ttl).campaign()

    async def watch_leader(client: "Client") -> None:
        from quorate.primitives.coordination.election import Election

        async for leader in Election(name, on=client).observe():
            if invocation.json:
                output.document(None if leader is None else _contender_json(leader))
            elif leader is None:
                output.line("no leader")
            else:
                output.line(f"{leader.token:>8}  {visible(leader.who)}{f'  {visible(leader.note)}' if leader.note else ''}")

    if command:
        _run(invocation, partial(_hold, f"the leadership of {name!r}", campaign), command, ttl, repeats=True)
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
        invocation.with_client(watch_leader)


@common_options()
def locks(
    invocation: Invocation,
    take: Annotated[
        str | None,
        typer.Option("--break", metavar="NAME", help="Force-release this lock, so that the next waiter acquires it.", show_default=False),
    ] = None,
    kind: Annotated[
        str | None,
        typer.Option("--kind", metavar="lock|semaphore|election", help="Include only primitives of this kind.", show_default=False),
    ] = None,
) -> None:
    """List the holders and waiters of all locks, semaphores and elections, and any deadlocks among them.

    The holder of a force-released lock is notified within about a second. Until then it may keep working, and only its fencing token
    protects the resource. With --break, the exit code is 1 if the lock is not held.

    Examples:

    - `quorate locks`
    - `quorate locks --break deploy`
    """
    from quorate.primitives.backends.interface import KINDS
    from quorate.primitives.backends.keys.backend import backend_of
    from quorate.primitives.coordination.lock_status import LISTED_MAX, deadlock_cycles, force_release, list_wait_queues

    if kind not in (None, *KINDS):
        raise UsageError(f"--kind must be one of {', '.join(KINDS)}, got {kind!r}")

    async def work(client: "Client") -> "tuple[list[WaitQueue], bool]":
        wait_queues, has_more = await list_wait_queues(backend_of(client))
        wait_queues = [wait_queue for wait_queue in wait_queues if kind in (None, wait_queue.kind) and take in (None, wait_queue.name)]
        if take is not None:
            if len(wait_queues) > 1:
                raise UsageError(
                    f"the name {take!r:.80} is used by several kinds of primitive "
                    f"({', '.join(each.kind for each in wait_queues)}); choose one with --kind"
                )
            for wait_queue in wait_queues:
                await force_release(backend_of(client), wait_queue)
        return wait_queues, has_more

    wait_queues, has_more = invocation.with_client(work)
    if take is not None:
        _report_force_release(wait_queues, take, json=invocation.json)
        return
    found = deadlock_cycles(wait_queues)
    if invocation.json:
        output.document(
            {
                "locks": [_wait_queue_json(wait_queue) for wait_queue in wait_queues],
                "deadlocks": [[_wait_json(edge) for edge in each] for each in found],
            }
        )
    elif wait_queues:
        _show(wait_queues)
    else:
        output.line("no locks are held")
    if not invocation.json:
        for cycle in found:
            output.line("deadlock: " + "; ".join(_wait_text(edge) for edge in cycle))
    if has_more:
        output.error_line(f"only the first {LISTED_MAX:,} holders and waiters are shown")


async def _hold(what: str, acquire: "Callable[[KeyBackend], Awaitable[Grant]]", backend: "KeyBackend", execute: Execute) -> int | None:
    with waiting_for(what):
        grant = await acquire(backend)
    try:
        return await execute(grant)
    finally:
        await grant.release()


def _run(
    invocation: Invocation,
    attempt: "Callable[[KeyBackend, Execute], Awaitable[int | None]]",
    command: list[str],
    ttl: float,
    *,
    repeats: bool = False,
) -> NoReturn:
    """Lets `attempt` acquire a lock and run the command, and exits with the command's exit code or a `CommandExit` code.

    If `repeats` is true and the lock is lost, the lock is acquired again and the command is restarted.
    """

    async def working(client: "Client") -> int:
        import asyncio

        from quorate.cli.primitives.held_command import SignalForwarder
        from quorate.primitives.backends.keys.backend import KeyBackend
        from quorate.primitives.backends.keys.store import ClientStore

        backend = KeyBackend(ClientStore(client))
        if inherited := os.environ.get(TASK_VARIABLE):
            backend.id = inherited
        if task := asyncio.current_task():
            task.set_name("command")
        with SignalForwarder() as signals:
            try:
                while (code := await attempt(backend, lambda grant: _run_with_grant(grant, command, ttl, backend.id, signals))) is None:
                    if not repeats or signals.is_stopping:
                        return CommandExit.NO_LOCK
                return code
            except asyncio.CancelledError:
                if not signals.received:
                    raise
                return 128 + signals.received
            finally:
                await backend.sessions.close()

    try:
        require_unix("running a command under a lock", f"use `Lock` or `Election` in Python, or {USE_WSL}")
        code = invocation.with_client(working)
    except (HintedError, QuorateError) as raised:
        error, hint = (raised.error, raised.hint) if isinstance(raised, HintedError) else (raised, "")
        if isinstance(error, BadRequest):
            raise
        output.error_line(explain(error, " ".join(getattr(error, "__notes__", ())) or hint))
        code = CommandExit.NOT_OBTAINED if isinstance(error, Busy) else CommandExit.NO_LOCK
    except OSError as error:
        output.error_line(f"error: {system_error(error)}")
        code = CommandExit.NOT_FOUND if isinstance(error, FileNotFoundError) else CommandExit.NOT_RUNNABLE
    raise ExitWith(code)


async def _run_with_grant(grant: "Grant", command: list[str], ttl: float, task: str, signals: "SignalForwarder") -> int | None:
    """Returns the command's exit code, or None if the command was terminated because the lock was lost or about to expire."""
    from quorate.cli.primitives.held_command import run_held
    from quorate.primitives.backends.keys.handle import KeyHandle

    assert isinstance(grant.hold, KeyHandle), grant
    environment = os.environ | {"QUORATE_FENCE": str(grant.hold.token), TASK_VARIABLE: task}
    ended = await run_held(command, grant.hold, ttl=ttl, environment=environment, signals=signals)
    if not ended.is_lost:
        return ended.code
    loss = grant.loss() if not grant.hold.is_valid else f"{grant.name} could not be renewed in time"
    output.error_line(f"error: {loss}\n  next: the command was interrupted; check how much of its work it completed")
    return None


def _show(wait_queues: "list[WaitQueue]") -> None:
    columns = [
        Column("KIND"),
        Column("NAME"),
        Column("HOLDER"),
        Column("TOKEN", number=True),
        Column("SINCE", number=True),
        Column("WAITING", number=True),
        Column("NEXT"),
    ]
    rows = []
    for wait_queue in wait_queues:
        for index, holder in enumerate(wait_queue.holders):
            who = f"{visible(holder.who)}{', shared' if holder.is_shared else ''}"
            row = [
                wait_queue.kind,
                visible(wait_queue.name),
                who,
                str(holder.token),
                format_duration(max(0, unix_ms() - holder.since_ms)),
            ]
            waiting = [visible(each.who) for each in wait_queue.waiting]
            named = ", ".join(waiting[:SHOWN_WAITERS_MAX]) + (", ..." if len(waiting) > SHOWN_WAITERS_MAX else "")
            rows.append([*row, *((str(len(waiting)), named) if not index else ("", ""))])
    output.table(columns, rows)


def _report_force_release(wait_queues: "list[WaitQueue]", name: str, *, json: bool) -> None:
    taken = [holder for wait_queue in wait_queues for holder in wait_queue.holders]
    if json:
        output.document({"taken_from": [_contender_json(holder) for holder in taken]})
    else:
        output.line(
            f"force-released from {' and '.join(visible(holder.who) for holder in taken)}" if taken else f"{visible(name)} is not held"
        )
    if not taken:
        raise ExitWith(Exit.NO)


def _wait_queue_json(wait_queue: "WaitQueue") -> dict[str, Json]:
    holders, waiting = ([_contender_json(each) for each in part] for part in (wait_queue.holders, wait_queue.waiting))
    return {"kind": wait_queue.kind, "name": wait_queue.name, "holders": holders, "waiting": waiting}


def _contender_json(who: "Contender") -> dict[str, Json]:
    return {"who": who.who, "token": who.token, "since_ms": who.since_ms, "shared": who.is_shared, "note": who.note}


def _wait_json(edge: "WaitEdge") -> dict[str, Json]:
    return {"who": edge.who.who, "kind": edge.wait_queue.kind, "name": edge.wait_queue.name, "for": edge.blocker.who}


def _wait_text(edge: "WaitEdge") -> str:
    queue = edge.wait_queue
    return f"{visible(edge.who.who)} waits for {queue.kind} {visible(queue.name)} behind {visible(edge.blocker.who)}"


def add_to(app: typer.Typer) -> None:
    for command in (lock, locks, elect):
        app.command(command.__name__, rich_help_panel="Locks")(command)
