"""`quorate lock`, `locks` and `elect`: locks and leader elections for shell scripts and operators.

`lock` and `elect` use the exit codes of timeout(1), so that a script can tell whether its command ran.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import IntEnum
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, HintedError, UsageError, explain, system_error
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.clock import unix_ms
from quorate.errors import BadRequest, QuorateError
from quorate.primitives.errors import Busy
from quorate.text import visible
from quorate.units import format_duration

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
"""A shorter TTL would leave a command too little time to exit after SIGTERM."""
TASK_VARIABLE = "QUORATE_TASK"
"""The environment variable through which nested `quorate lock` commands inherit a task ID, so that deadlocks between scripts
are detected.
"""
SHOWN_WAITERS_MAX = 3
"""The maximum number of waiters that the table names for each lock."""


class CommandExit(IntEnum):
    """The exit codes that replace the command's own exit code after a failure."""

    NOT_OBTAINED = 124
    NO_LOCK = 125
    NOT_RUNNABLE = 126
    NOT_FOUND = 127


NameArgument = Annotated[str, typer.Argument(metavar="NAME", show_default=False, help="The name, which all participants must agree on.")]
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
    command: Annotated[list[str], typer.Argument(metavar="COMMAND", show_default=False, help="The command to run, after --.")],
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            "-t",
            min=0,
            max=86_400,
            metavar="SECONDS",
            help="How long to wait for the lock; 0 does not wait. Default: forever.",
        ),
    ] = None,
    ttl: TtlOption = TTL_S,
    permits: Annotated[
        int | None,
        typer.Option("--permits", min=1, metavar="N", show_default=False, help="Use a semaphore that lets N commands run at once."),
    ] = None,
    shared: Annotated[bool, typer.Option("--shared", help="Acquire a shared (read) lock, which excludes only exclusive holders.")] = False,
) -> None:
    """Run a command while holding a distributed lock. Waiters acquire the lock in order of arrival.

    The command receives its fencing token in $QUORATE_FENCE. Signals are forwarded to the command and its children. If the lock can no
    longer be renewed, they get SIGTERM before it can expire and SIGKILL when it expires, even if this process is killed or paused.

    Exit codes: the command's own; 124 if the wait for the lock timed out; 125 if the cluster is unreachable or the lock was lost; 126 if
    the command cannot be run; 127 if it is not found.

    Examples:

    - `quorate lock deploy -- ./deploy.sh production`
    - `quorate lock backup --timeout 0 -- pg_dump -f backup.sql`
    - `quorate lock gpu --permits 4 -- python train.py`
    """
    if shared and permits is not None:
        raise UsageError("--shared and --permits cannot be combined, because a semaphore has no shared holders")

    def enter(place: "KeyBackend") -> "Awaitable[Grant]":
        from quorate.primitives.coordination.locks import BaseLock, Lock, ReadWriteLock, Semaphore

        admission: BaseLock = Lock(name, on=place, ttl=ttl, timeout=timeout)
        if permits is not None:
            admission = Semaphore(name, permits=permits, on=place, ttl=ttl, timeout=timeout)
        elif shared:
            admission = ReadWriteLock(name, on=place, ttl=ttl, timeout=timeout).read()
        return admission.acquire()

    _run(invocation, enter, command, ttl)


@common_options(timeout=None)
def elect(
    invocation: Invocation,
    name: NameArgument,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="COMMAND", show_default=False, help="The command to run, after --.")
    ] = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Print the current leader and each new one instead of running a command.")
    ] = False,
    ttl: TtlOption = TTL_S,
) -> None:
    """Run a command while this process is the leader of an election. Only one candidate leads at a time.

    If leadership is lost, the command is terminated as under `quorate lock`, and it is started again when this process is re-elected. When
    the command exits on its own, this process exits with the same code, and another candidate can become the leader.

    Exit codes: the command's own; 125 if the cluster is unreachable; 126 if the command cannot be run; 127 if it is not found.

    Examples:

    - `quorate elect scheduler -- python scheduler.py`
    - `quorate elect scheduler --watch`
    """
    if watch == bool(command):
        raise UsageError("specify either a command after -- or --watch")

    def campaign(place: "KeyBackend") -> "Awaitable[Grant]":
        from quorate.primitives.coordination.election import Election

        return Election(name, on=place, ttl=ttl).campaign()

    async def look(client: "Client") -> None:
        from quorate.primitives.coordination.election import Election

        async for leader in Election(name, on=client).observe():
            if invocation.json:
                output.document(None if leader is None else _contender_json(leader))
            elif leader is None:
                output.LINE__("no leader")
            else:
                output.LINE__(f"{leader.token:>8}  {_printable(leader.who)}{f'  {_printable(leader.note)}' if leader.note else ''}")

    if command:
        _run(invocation, campaign, command, ttl, repeats=True)
    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
        invocation.with_client(look)


@common_options()
def locks(
    invocation: Invocation,
    take: Annotated[
        str | None,
        typer.Option("--break", metavar="NAME", help="Force-release this lock, so that the next waiter acquires it.", show_default=False),
    ] = None,
    kind: Annotated[
        str | None, typer.Option("--kind", metavar="lock|semaphore|election", help="Include only this kind.", show_default=False)
    ] = None,
) -> None:
    """List the holders and waiters of all locks, semaphores and elections, and any deadlocks among them.

    The holder of a force-released lock is notified within about a second. Until then it may keep working, and only its fencing token
    protects the resource. With --break, the exit code is 1 if the lock is not held.

    Examples:

    - `quorate locks`
    - `quorate locks --break deploy`
    """
    from quorate.primitives.backends.keys.store import ClientStore
    from quorate.primitives.coordination.lock_status import KINDS, LISTED_MAX, deadlock_cycles, force_release, list_wait_queues

    if kind not in (None, *KINDS):
        raise UsageError(f"--kind must be one of {', '.join(KINDS)}, got {kind!r}")

    async def work(client: "Client") -> "tuple[list[WaitQueue], bool]":
        lines, has_more = await list_wait_queues(ClientStore(client))
        lines = [line for line in lines if kind in (None, line.kind) and take in (None, line.name)]
        if take is not None:
            if len(lines) > 1:
                raise UsageError(f"the name exists as {' and '.join(line.kind for line in lines)}; choose one with --kind")
            for line in lines:
                await force_release(ClientStore(client), line)
        return lines, has_more

    lines, has_more = invocation.with_client(work)
    if take is not None:
        _report_force_release(lines, take, json=invocation.json)
        return
    found = deadlock_cycles(lines)
    if invocation.json:
        output.document(
            {"locks": [_wait_queue_json(line) for line in lines], "deadlocks": [[_wait_json(wait) for wait in each] for each in found]}
        )
    elif lines:
        _show(lines)
    else:
        output.LINE__("no locks are held")
    if not invocation.json:
        for circle in found:
            output.LINE__("deadlock: " + "; ".join(_wait_text(wait) for wait in circle))
    if has_more:
        output.error_line(f"only the first {LISTED_MAX:,} holders and waiters are shown")


def _run(
    invocation: Invocation,
    enter: "Callable[[KeyBackend], Awaitable[Grant]]",
    command: list[str],
    ttl: float,
    *,
    repeats: bool = False,
) -> NoReturn:
    """Runs the command once `acquire` returns, and exits with its exit code or a failure code. `repeats` reacquires after a loss."""

    async def working(client: "Client") -> int:
        import asyncio

        from quorate.cli.primitives.held_command import SignalForwarder
        from quorate.primitives.backends.keys.backend import KeyBackend
        from quorate.primitives.backends.keys.store import ClientStore

        place = KeyBackend(ClientStore(client))
        if inherited := os.environ.get(TASK_VARIABLE):
            place.id = inherited
        if task := asyncio.current_task():
            task.set_name("command")
        with SignalForwarder() as signals:
            try:
                while (code := await _run_with_grant(await enter(place), command, ttl, place.id, signals)) is None:
                    if not repeats:
                        return CommandExit.NO_LOCK
                return code
            except asyncio.CancelledError:
                if not signals.received:
                    raise
                return 128 + signals.received
            finally:
                await place.sessions.close()

    try:
        code = invocation.with_client(working)
    except (HintedError, QuorateError) as raised:
        error, hint = (raised.error, raised.hint) if isinstance(raised, HintedError) else (raised, "")
        if isinstance(error, BadRequest):
            raise
        output.error_line(explain(error, hint))
        code = CommandExit.NOT_OBTAINED if isinstance(error, Busy) else CommandExit.NO_LOCK
    except OSError as error:
        output.error_line(f"error: {system_error(error)}")
        code = CommandExit.NOT_FOUND if isinstance(error, FileNotFoundError) else CommandExit.NOT_RUNNABLE
    raise ExitWith(code)


async def _run_with_grant(grant: "Grant", command: list[str], ttl: float, task: str, signals: "SignalForwarder") -> int | None:
    """Returns the command's exit code, or None if the command was terminated because the lock was lost or about to expire."""
    from quorate.cli.primitives.held_command import run_held
    from quorate.primitives.backends.keys.recipe import KeyHandle

    assert isinstance(grant.hold, KeyHandle), grant
    try:
        environment = os.environ | {"QUORATE_FENCE": str(grant.hold.token), TASK_VARIABLE: task}
        ended = await run_held(command, grant.hold, ttl=ttl, environment=environment, signals=signals)
        if not ended.is_lost:
            return ended.code
        loss = grant.loss() if not grant.hold.is_certain else f"{grant.name} could not be renewed in time"
        output.error_line(f"error: {loss}\n  next: the command was interrupted; check how much of its work it completed")
        return None
    finally:
        await grant.release()


def _show(lines: "list[WaitQueue]") -> None:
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
    for line in lines:
        for index, holder in enumerate(line.holders):
            who = f"{_printable(holder.who)}{', shared' if holder.is_shared else ''}"
            row = [line.kind, _printable(line.name), who, str(holder.token), format_duration(max(0, unix_ms() - holder.since_ms))]
            waiting = [_printable(each.who) for each in line.waiting]
            named = ", ".join(waiting[:SHOWN_WAITERS_MAX]) + (", ..." if len(waiting) > SHOWN_WAITERS_MAX else "")
            rows.append([*row, *((str(len(waiting)), named) if not index else ("", ""))])
    output.table(columns, rows)


def _report_force_release(lines: "list[WaitQueue]", name: str, *, json: bool) -> None:
    taken = [holder for line in lines for holder in line.holders]
    if json:
        output.document({"taken_from": [_contender_json(holder) for holder in taken]})
    else:
        output.LINE__(
            f"force-released from {' and '.join(_printable(holder.who) for holder in taken)}"
            if taken
            else f"{_printable(name)} is not held"
        )
    if not taken:
        raise ExitWith(Exit.NO)


def _wait_queue_json(line: "WaitQueue") -> dict[str, Json]:
    holders, waiting = ([_contender_json(each) for each in part] for part in (line.holders, line.waiting))
    return {"kind": line.kind, "name": line.name, "holders": holders, "waiting": waiting}


def _contender_json(who: "Contender") -> dict[str, Json]:
    return {"who": who.who, "token": who.token, "since_ms": who.since_ms, "shared": who.is_shared, "note": who.note}


def _wait_json(wait: "WaitEdge") -> dict[str, Json]:
    return {"who": wait.who.who, "kind": wait.line.kind, "name": wait.line.name, "for": wait.blocker.who}


def _wait_text(wait: "WaitEdge") -> str:
    return f"{_printable(wait.who.who)} waits for {wait.line.kind} {_printable(wait.line.name)} behind {_printable(wait.blocker.who)}"


def _printable(text: str) -> str:
    """Escapes the control characters that a terminal would interpret."""
    return visible(text.encode("utf-8", "surrogatepass"))


def add_to(app: typer.Typer) -> None:
    for command in (lock, locks, elect):
        app.command(command.__name__, rich_help_panel="Locks")(command)
