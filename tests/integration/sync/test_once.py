"""The synchronous decorator and `quorate lock --once-per` run a job once per period, and share its record."""

import asyncio
import json
import sys
import threading

import pytest

from quorate import ManualClock
from quorate.sync import BadRequest, InMemoryBackend, Lock, LockLost, OncePerPeriod, connect
from quorate.sync.bridge.calls import run_on_loop
from tests.support.cli.command import Command, Served, quorate, served, typed
from tests.support.tracing import recording

__all__ = ["quorate", "served", "typed"]


def test_a_job_runs_in_the_calling_thread_until_it_succeeds_in_each_period() -> None:
    backend = InMemoryBackend(clock=(clock := ManualClock()))
    daily = OncePerPeriod("report", period="1d", timezone="UTC", on=backend)
    with pytest.raises(ZeroDivisionError):
        daily(divmod)(1, 0)
    with pytest.raises(LockLost):
        daily(backend.expire_leases)()

    assert threading.get_ident() == daily(threading.get_ident)()
    skipped = daily(pytest.fail)()
    assert (False, "done") == (bool(skipped), json.loads(json.dumps(skipped))[0])
    run_on_loop(lambda: clock.advance(86_400))
    assert (3, 1) == daily(divmod)(7, 2)


def test_a_job_that_would_run_unprotected_is_refused() -> None:
    def generate():
        yield

    class Task:
        __call__ = apply_async = print

    daily = OncePerPeriod("report", period="1d", timezone="UTC", on=InMemoryBackend())
    for function in asyncio.sleep, generate, Task():
        with pytest.raises(BadRequest):
            daily(function)
    with pytest.raises(BadRequest, match="must finish its work"):
        daily(lambda: generate())()


def test_the_command_shares_the_record_which_an_operator_can_see_and_reset(
    typed: Command, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lock(*words: str) -> int:
        return typed("lock", "report", "--once-per", "1d", "--timezone", "UTC", *words).code

    monkeypatch.setattr("quorate.primitives.coordination.once.now_ms", lambda _: 12 * 3_600_000)
    with connect(served.cluster.endpoints) as client:
        daily = OncePerPeriod("report", period="1d", timezone="UTC", on=client)
        assert 7 == lock("--", "sh", "-c", "exit 7")
        assert ["report", "1970-01-01", "12:00:00", "failed"] == typed("runs").out.splitlines()[1].split()[:4]
        assert 9 == lock("--at-most-once", "--skipped-code", "9", "--", "true")
        assert 0 == lock("--", "true")
        assert "done" == daily(pytest.fail)().reason
        assert [0, 1] == [typed("runs", "report", "--reset").code for _ in range(2)]
        assert 9 == daily(lock)("--skipped-code", "9", "--", "true")

    skipped = typed("lock", "report", "--once-per", "1d", "--timezone", "UTC", "--", "false")
    assert (0, True) == (skipped.code, skipped.err.startswith("skipped: report already succeeded"))
    assert ["succeeded"] == [run["state"] for run in json.loads(typed("runs", "--json").out)["runs"]]
    assert [2] * 3 == [lock(option, "--", "true") for option in ("--shared", "--timezone=Nowhere", "--tolerance=2d")]
    assert [2] * 2 == [typed("lock", "report", "--at-most-once", "--", "true").code, typed("runs", "--reset").code]


@pytest.mark.parametrize(("code", "state"), [(0, "succeeded"), (None, "succeeded"), (1, "failed"), ("", "failed")])
def test_the_exit_code_of_a_job_is_its_outcome(code: object, state: str) -> None:
    daily = OncePerPeriod("report", period="1d", timezone="UTC", on=InMemoryBackend())
    with pytest.raises(SystemExit):
        daily(sys.exit)(code)

    assert state == daily.last_run().state


def test_a_call_with_other_arguments_is_not_taken_for_a_repeat() -> None:
    job = OncePerPeriod("report", period="5000w", timezone="UTC", on=InMemoryBackend())(divmod)

    assert ((3, 1), "done") == (job(7, 2), job(7, 2).reason)
    with pytest.raises(BadRequest, match="its own name"):
        job(7, 3)


def test_a_lock_that_would_always_skip_the_job_is_refused() -> None:
    job = OncePerPeriod("report", period="1d", timezone="UTC", on=(backend := InMemoryBackend()))(divmod)
    with pytest.raises(BadRequest, match="takes the lock report itself"):
        Lock("report", on=backend)(job)

    assert (3, 1) == Lock("other", on=backend)(job)(7, 2)


def test_a_busy_job_is_not_an_error_in_a_trace() -> None:
    daily = OncePerPeriod("report", period="1d", timezone="UTC", on=InMemoryBackend())
    with recording() as spans:
        assert "busy" == daily(daily(pytest.fail))().reason

    assert spans.paths() and not any("!" in path for path in spans.paths())
