"""The spans of locks in both APIs, and when tracing begins."""

import asyncio
import subprocess
import sys

import pytest

from quorate import Busy, InMemoryBackend, Lock, LockLost, Semaphore, sync
from tests.support.documentation.pages import blocks, page
from tests.support.paths import ROOT
from tests.support.tracing import recording


async def test_waiting_and_holding_are_spans_and_reentry_adds_none() -> None:
    backend = InMemoryBackend()
    with recording() as spans:
        async with Lock("a", on=backend) as grant:
            async with Lock("a", on=backend, owner=grant):
                token = grant.token
            with pytest.raises(Busy):
                await Lock("a", on=backend, timeout=0).acquire()
        permit = await Semaphore("b", permits=1, on=backend).acquire()
        spans.mark("after")
        await permit.release()

    assert {"acquire lock", "hold lock > acquire lock!", "acquire semaphore", "hold semaphore", "after"} == spans.paths()
    assert {"quorate.lock.name": "a", "quorate.lock.shared": False, "quorate.lock.token": token} == dict(spans["hold lock"].attributes)


async def test_a_lost_lock_is_an_error() -> None:
    with recording() as spans, pytest.raises(LockLost):
        async with Lock("a", on=InMemoryBackend()) as grant:
            grant.hold.lose("was force-released")
            await asyncio.Event().wait()

    assert "LockLost" == spans["hold lock"].attributes["error.type"]


@pytest.mark.parametrize("leave", [list, lambda generator: generator.close()])
def test_a_thread_is_inside_the_span_only_while_it_holds_the_lock(leave) -> None:
    @sync.Lock("a", on=sync.InMemoryBackend())
    def work():
        yield spans.mark("inside")

    with recording() as spans, spans.block("job"):
        next(generator := work())
        leave(generator)
        spans.mark("after")

    assert {"job > acquire lock", "job > hold lock > inside", "job > after"} == spans.paths()


LATE_PROVIDER = """
import sys
from quorate import sync, tracing
lock = sync.Lock("a", on=sync.InMemoryBackend())
lock.acquire().release()
assert "opentelemetry" not in sys.modules

from tests.support.forks import in_child
from tests.support.tracing import Spans, trace
assert tracing.NO_SPAN is tracing.span("without a provider", {})

def traced():
    trace.set_tracer_provider((spans := Spans()).provider)
    lock.acquire().release()
    return sorted(spans.paths())

assert ["acquire lock", "hold lock"] == in_child(traced)
exec(sys.argv[1])
lock.acquire().release()
"""


@pytest.mark.full
def test_opentelemetry_is_not_imported_and_a_provider_can_be_set_later_or_after_a_fork() -> None:
    [setup] = blocks(page("docs/operations/tracing.md"), "python")

    assert b'"name": "hold lock"' in subprocess.check_output([sys.executable, "-c", LATE_PROVIDER, setup.body], cwd=ROOT)
