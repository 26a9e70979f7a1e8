"""Turns a syntax tree into Python source that uses only Quorate's public API.

Invariant: the source that a report shows is the source that ran, apart from the statements that write the journal. `app` is an
`Application` from application.py, and `run` is a `Run` from execution.py.
"""

import re
from collections.abc import Iterator

from tests.support.transactions.programs.syntax import PARTS, SCOPES, Api, Kind, Node

BODY = "..."
TEMPLATES = {
    Kind.INSERT: "await {session}.execute(INSERT, row({id}{owner}))",
    Kind.ADD: "{session}.add(run.new_object({id}))",
    Kind.UPDATE: "await {session}.execute(UPDATE, row({target}, owner={id}))",
    Kind.OUTBOX: "await app.outboxes['{session_database}'].send({session}, '{id}', None)",
    Kind.INBOX: "assert await app.{session_database}.is_first_delivery({session}, 'judge', '{id}')",
    Kind.KEY: "await app.keys.put('{id}', '')",
    Kind.SEND: "await app.coordinator.send('events', {id})",
    Kind.ACK: "await run.received[{id}].ack()",
    Kind.ORDINARY_WRITE: "await app.insert_on_engine('{database}', {id})",
    Kind.ALLOWED_WRITE: "with transactions.allow_writes():\n    await app.insert_on_engine('{database}', {id})",
    Kind.CLIENT_WRITE: "await app.client.put('{id}', '')",
    Kind.BEGIN: "async with {begin}:\n...",
    Kind.SESSION: "async with app.{database}.session() as {session}:\n...",
    Kind.SAVEPOINT: "async with {session}.begin_nested():\n...",
    Kind.TCC: "async def {name}({session}):\n...\nawait app.reserve(app.running({id}, {name}), undo_s={seconds})",
    Kind.STEP: "await app.book(app.running({id}, {parts}), undo_s={seconds})",
    Kind.ATTEMPT: "...\n    await app.ask_airline({parent}, takes_s={seconds})",
    Kind.CALL: "async def {name}(app):\n...\nawait run.call_service({name})",
    Kind.GATHER: "await run.gather({parts})",
    Kind.TASK_GROUP: "await run.task_group({parts})",
    Kind.BRANCH: "...",
    Kind.SPAWN: "async def {name}():\n...\nrun.spawn({name})",
    Kind.THREAD: "async def {name}():\n...\nawait run.in_thread({name})",
    Kind.DETACH: "with transactions.detached():\n...",
    Kind.TIMEOUT: "async with asyncio.timeout({seconds}):\n...",
    Kind.CATCH: "with suppress(Exception):\n...",
    Kind.LOCK: "async with app.lock({target}):\n    run.start_rival({id}, {target})\n...",
    Kind.SLEEP: "await sleep({seconds})",
    Kind.SLOW_QUERY: "await {session}.execute(app.slow_query({seconds}))",
    Kind.RAISE: "raise Stop",
    Kind.REFUSE: "raise SoldOut('no seat is left')",
    Kind.RATE_LIMITED: "await app.ask_airline({target}, takes_s=0)\nawait app.exceed_rate_limit()",
    Kind.LOCKED_ROW: "await app.ask_airline({target}, takes_s=0)\nawait app.update_locked_row({id})",
    Kind.BAD_INSERT: "await {session}.execute(INSERT, row(0))  # a duplicate key",
    Kind.BAD_STACK: "await {session}.execute(STACKED)  # the second of two statements fails",
    Kind.MISTYPED_CALL: "await app.book({id}, misspelled=0)",
    Kind.MISTYPED_VALUE: "await app.keys.put('{id}', None)",
    Kind.CANCEL: "run.cancel(after_s={seconds})",
    Kind.OUTAGE: "await sleep(run.schedule_fault('outage', after_s={seconds}))",
    Kind.LEAVE: "await sleep(run.schedule_fault('leave', after_s={seconds}))",
    Kind.CRASH: "await sleep(run.schedule_fault('crash', after_s={seconds}))",
}
"""The code of each kind in the asyncio API. Without `async` and `await`, it is the code for the synchronous API."""
UNAWAITED = {
    Kind.STEP: "app.book({id}, undo_s=0)",
    Kind.KEY: "app.keys.put('{id}', '')",
    Kind.SEND: "result = app.coordinator.send('events', {id})",
    Kind.INSERT: "result = {session}.execute(INSERT, row({id}))",
}
"""The calls that lack their `await`. Python discards some of the coroutines at once, and a variable keeps the others."""


def source(program: Node, api: Api, *, base: int | None = None) -> str:
    """Returns the function `program`. With a `base`, which is added to each id, the function writes the journal."""
    text = "\n".join(["async def program(app, run):", *_indented(_lines(program, program, program, base))])
    return text if api is Api.ASYNCIO else re.sub(r"\b(async|await) ", "", text)


def _indented(lines) -> list[str]:
    return [f"    {line}" for line in lines]


def _name(node: Node) -> str:
    return f"{node.kind}_{node.id}"


def _lines(node: Node, parent: Node, session: Node, base: int | None) -> Iterator[str]:
    """Yields the code of a node. `session` is the node that has bound the variable of that name."""
    offset, is_observed = base or 0, base is not None
    inner = node if node.kind in (Kind.SESSION, Kind.TCC) else session
    body = [line for child in node.children for line in _lines(child, node, inner, base)]
    begin = f"app.coordinator.begin({f'timeout={node.seconds}' if node.seconds else ''})"
    lines = (
        (UNAWAITED[node.variant] if node.variant else TEMPLATES[node.kind])
        .format(
            session=f"session_{inner.id}",
            id=offset + node.id,
            parent=offset + parent.id,
            target=offset + node.target,
            owner=f", owner={offset + session.id}" if session.kind is Kind.TCC else "",
            session_database="shop" if session.kind is Kind.TCC else session.database,
            database="shop" if node.kind is not Kind.SESSION and node.database == "stock" else node.database,
            seconds=node.seconds,
            name=_name(node),
            parts=", ".join(map(_name, node.children)),
            begin=f"{begin} as run.transactions[{offset + node.id}]" if is_observed else begin,
        )
        .split("\n")
    )
    if node.kind in PARTS:
        lines = body + lines
    elif node.kind in PARTS.values():
        lines = body + [line.strip() for line in lines[1:]] or ["pass"]
    elif BODY in lines:
        index, body = lines.index(BODY), body or ["pass"]
        lines[index : index + 1] = _indented(
            [f"with run.body({offset + node.id}):", *_indented(body)] if is_observed and node.kind in (*SCOPES, Kind.LOCK) else body
        )
        if lines[0].startswith("async with"):
            lines[0] += f"  # {node}"
    if is_observed:
        lines = [f"with run.statement({offset + node.id}):", *_indented(lines)]
    if is_observed and node.kind in (Kind.CATCH, Kind.DETACH, Kind.LOCK):  # Python allows 20 nested blocks in one function.
        lines = [f"async def {_name(node)}():", *_indented(lines), f"await {_name(node)}()"]
    yield from [f"async def {_name(node)}():", *_indented(lines)] if node.kind in PARTS.values() else lines
