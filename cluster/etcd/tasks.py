"""Runs the work of calls, and turns its exceptions into the status of the call."""

import asyncio
from collections.abc import Coroutine

from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.status import Code, RpcError, from_error
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.kv_api.limits import Refusal
from quorate.errors import QuorateError
from quorate.logs import logger

Work = Coroutine[object, object, None]


def fail(call: EtcdCall, error: Exception) -> None:
    """Ends a call with the status that corresponds to an exception."""
    if isinstance(error, Refusal):
        error = error_of(error.result) or error
    if isinstance(error, QuorateError):
        call.fail(from_error(error))
    elif isinstance(error, RpcError):
        call.fail(error)
    else:
        logger().error("an etcd call failed", method=call.method.name, reason=f"{type(error).__name__}: {error}", exc_info=error)
        call.fail(RpcError(Code.INTERNAL, "an internal error occurred; the node's log has the details"))


def stop_with(call: EtcdCall) -> None:
    """Makes the cancellation of a call cancel the current task. If the call is already cancelled, the task stops here."""
    task = asyncio.current_task()
    assert task is not None, call
    call.on_cancel = task.cancel
    if not call.is_open:
        raise asyncio.CancelledError


def abort(call: EtcdCall, error: RpcError) -> None:
    """Ends a call that is being served by a task, and cancels the task."""
    stop = call.on_cancel
    call.fail(error)
    if stop is not None:
        stop()


async def room(call: EtcdCall) -> None:
    """Waits until the client has read enough of its responses."""
    while not call.has_room:
        has_room = asyncio.Event()
        call.when_room(has_room.set)
        await has_room.wait()


async def ending(call: EtcdCall, work: Work) -> None:
    """Runs work that ends a call. If the work raises an exception or is cancelled, the call fails."""
    try:
        await work
    except Exception as error:
        fail(call, error)
    except asyncio.CancelledError:
        call.fail(RpcError(Code.UNAVAILABLE, "etcdserver: server stopped"))
        raise
    finally:
        call.on_cancel = None
