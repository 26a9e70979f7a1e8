"""The caller's side of a request to a service that joins the transaction. joining.py is the service's side.

Invariant: nothing that a call has started survives the failure of a scope around it. If the service has written, the transaction fails.
Otherwise, the call is revoked before the commit: the log records the call's id as rolled back, where the service's remaining tasks find it.
"""

import asyncio
from collections.abc import Mapping
from functools import partial

from quorate import tracing
from quorate.errors import BadRequest, Unavailable
from quorate.inputs.arguments import require
from quorate.loops import running_loop
from quorate.transactions.application.core.branches import SECOND_BRANCH, Branches
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.scopes import Child, Effect
from quorate.transactions.model.errors import Closed, NotJoined, RolledBack
from quorate.transactions.model.header import TransactionHeader, parse_header, voted_branches, votes_of
from quorate.transactions.model.log import CALL_TIMEOUT_S, CoordinatorLog

LOOP_PATIENCE_S = 5.0
"""How long after a transaction's deadline a thread still waits for the transaction's event loop, which may have stopped."""


def request_header(transaction: ActionHost) -> str:
    """Returns the `Quorate-Transaction` header for an outgoing request."""
    life, call_ids = transaction.life, transaction.life.call_ids
    if any(life.scopes.enclosing()):
        call_ids += (life.log.new_gid(),)
        life.scopes.record(Effect("a call to a service", partial(_revoke, life.log, call_ids[-1])))
    return str(TransactionHeader(life.gid, life.left, tracing.carried(), call_ids, tuple(transaction.join().written())))


async def _revoke(log: CoordinatorLog, call_id: str) -> None:
    await log.decide(call_id, commit=False, timeout=CALL_TIMEOUT_S, opening=await log.opening("", ""))


async def invite(transaction: ActionHost) -> str:
    """Prepares the transaction for a call to another service, and returns the header for that call. Any event loop can await this."""
    if transaction.requests is not None:
        return transaction.requests.header()
    registrar, life = transaction.join().registrar, transaction.life
    life.check_open()
    if asyncio.get_running_loop() is not life.log.loop:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(invite(transaction), life.log.loop))
    async with Child(life.scopes):
        await registrar.announce()
    return request_header(transaction)


def invite_from_thread(transaction: ActionHost) -> str:
    """Works like `invite`, in a thread that has inherited the transaction from a task, for example through `asyncio.to_thread`."""
    if transaction.requests is not None and running_loop() is None:
        return transaction.requests.header()
    life = transaction.life if transaction.requests is not None else transaction.join().life
    life.check_open()
    if running_loop() is not None:
        raise BadRequest(
            f"a synchronous HTTP client would block the event loop inside transaction {life.gid}; use httpx.AsyncClient, or make "
            "this call in another thread with `asyncio.to_thread`"
        )
    loop = life.log.loop
    try:
        return asyncio.run_coroutine_threadsafe(invite(transaction), loop).result(life.until - loop.time() + LOOP_PATIENCE_S)
    except TimeoutError:
        raise Unavailable(f"the event loop of transaction {life.gid} did not respond, so the request was not sent") from None


def record_vote(transaction: ActionHost, header: str | None, service: str, status: int | None = None) -> None:
    """Records the vote that a service returned in its response header.

    Raises NotJoined if the service did not join the transaction. In that case, the service's changes cannot be rolled back.
    """
    if transaction.requests is not None:
        transaction.requests.record_vote(header, service, status)
        return
    registrar, life = transaction.join().registrar, transaction.life
    try:
        gid, values = parse_header(header or "")
    except BadRequest:
        gid, values = "", {}
    if gid != life.gid:
        problem = f"did not join transaction {life.gid}"
        if status is None:
            missing = NotJoined(f"{service} {problem}, so anything that it changed remains; it needs the middleware or `join`")
        else:
            cause = "failed, or it " * (status >= 500) + "does not use the transaction middleware"
            missing = NotJoined(f"{service} responded with status {status} and {problem}: the service {cause}")
        life.fail(missing)
        raise missing
    if "failed" in values:
        life.fail(RolledBack(f"{service} failed and voted no"))
    _record_branches(transaction.join(), service, values)
    registrar.record_remote(refused=voted_branches(values, "refused"))
    if "failed" in values and life.is_closed:  # The block can no longer report this failure, and the status might be 200.
        raise Closed(f"{service} voted no after the block of transaction {life.gid} had ended; await the request inside the block")


def require_yes_vote(transaction: ActionHost, header: str | None, service: str) -> tuple[str, ...]:
    """Implements `Transaction.record_vote`."""
    require(isinstance(header, str | None), "header", "the text of the service's vote, or None", header)
    require(isinstance(service, str), "service", "the name of the called service", service)
    record_vote(transaction, header, service)
    if (branches := votes_of(gid := transaction.life.gid, header)) is None:
        raise Closed(f"{service} voted no, so transaction {gid} will be rolled back")
    return branches


def _record_branches(branches: Branches, service: str, vote: Mapping[str, str]) -> None:
    registrar, ids, written = branches.registrar, voted_branches(vote), voted_branches(vote, "wrote")
    if written and not branches.written().isdisjoint(written):  # The requests were concurrent, so neither header named the other's writes.
        branches.life.fail(BadRequest(f"two requests have written to one database of {service}, {SECOND_BRANCH}"))
    registrar.record_remote(written=written, votes=ids)
    if ids and "readonly" not in vote:
        registrar.record_remote_write(service)
