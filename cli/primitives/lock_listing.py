"""`quorate locks`: lists the holders, waiters and deadlocks of a backend, and force-releases locks."""

from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.cli.primitives.backend_selection import Use, with_backend
from quorate.clock import unix_ms
from quorate.text import visible
from quorate.units import format_duration
lazy from quorate.primitives.backends.interface import KINDS, Backend, Contender
lazy from quorate.primitives.coordination.lock_status import (
    LISTED_MAX,
    WaitEdge,
    WaitQueue,
    deadlock_cycles,
    force_release,
    list_wait_queues,
    split_queue,
)

SHOWN_WAITERS_MAX = 3
"""The maximum number of waiters that the table names for each lock."""


@common_options(backend=True)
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

    The holder of a force-released lock is notified within about a second. On Redis and SQL databases, it notices at its next renewal,
    within a third of its TTL. Until then it may keep working, and only its fencing token protects the resource. With --break, the exit
    code is 1 if the lock is not held.

    Examples:

    - `quorate locks`
    - `quorate locks --break deploy`
    - `quorate locks --backend redis://localhost:6379`
    """
    if kind not in (None, *KINDS):
        raise UsageError(f"--kind must be one of {', '.join(KINDS)}, got {output.without_passwords(kind or '')!r}")
    kinds = KINDS if kind is None else (kind,)

    async def release(backend: Backend, name: str) -> list[WaitQueue]:
        held = [split_queue(each, name, queue) for each in kinds if name and (queue := await backend.contenders(each, name))]
        if len(held) > 1:
            raise UsageError(
                f"the name {name!r:.80} is used by several kinds of primitive "
                f"({', '.join(each.kind for each in held)}); choose one with --kind"
            )
        for wait_queue in held:
            await force_release(backend, wait_queue)
        return held

    if take is not None:
        _report_force_release(with_backend(invocation, lambda backend: release(backend, take), Use.CHANGE), take, json=invocation.json)
        return
    wait_queues, has_more = with_backend(invocation, list_wait_queues, Use.READ)
    wait_queues = [wait_queue for wait_queue in wait_queues if wait_queue.kind in kinds]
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
    omissions = [f"only the first {LISTED_MAX:,} holders and waiters are shown"] if has_more else []
    require_complete(omissions, "--break also works for a lock that is not shown", has_acted=True)


def _show(wait_queues: list[WaitQueue]) -> None:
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


def _report_force_release(wait_queues: list[WaitQueue], name: str, *, json: bool) -> None:
    taken = [holder for wait_queue in wait_queues for holder in wait_queue.holders]
    name = output.without_passwords(name)
    if json:
        output.document({"taken_from": [contender_json(holder) for holder in taken]})
    else:
        output.line(
            f"force-released from {' and '.join(visible(holder.who) for holder in taken)}" if taken else f"{visible(name)} is not held"
        )
    if not taken:
        raise ExitWith(Exit.NO)


def _wait_queue_json(wait_queue: WaitQueue) -> dict[str, Json]:
    holders, waiting = ([contender_json(each) for each in part] for part in (wait_queue.holders, wait_queue.waiting))
    return {"kind": wait_queue.kind, "name": wait_queue.name, "holders": holders, "waiting": waiting}


def contender_json(who: Contender) -> dict[str, Json]:
    return {"who": who.who, "token": who.token, "since_ms": who.since_ms, "shared": who.is_shared, "note": who.note}


def _wait_json(edge: WaitEdge) -> dict[str, Json]:
    return {"who": edge.who.who, "kind": edge.wait_queue.kind, "name": edge.wait_queue.name, "for": edge.blocker.who}


def _wait_text(edge: WaitEdge) -> str:
    queue = edge.wait_queue
    return f"{visible(edge.who.who)} waits for {queue.kind} {visible(queue.name)} behind {visible(edge.blocker.who)}"


def add_to(app: typer.Typer) -> None:
    app.command("locks", rich_help_panel="Locks")(locks)
