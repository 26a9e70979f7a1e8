"""A fork waits for the background loop's current callback, but never for a loop that cannot pause."""

from tests.support.sync.programs import Start, name, start
from tests.support.waiting import PATIENCE_S

__all__ = ["name", "start"]

BUSY_LOOP = """
from quorate.sync.bridge import forking
from quorate.sync.bridge.calls import run_on_loop
from quorate.sync.bridge.runtime import current_runtime
has_begun, may_end, ended = threading.Event(), threading.Event(), []
def callback():
    has_begun.set()
    may_end.wait()
    RateLimiter("needs the locks that a fork takes", rate="1/s").allow()
    ended.append(True)
def fork():
    if not os.fork():
        say(ended)
        os._exit(0)
    wait_for_child()
run_on_loop(int)
"""


def test_a_fork_waits_for_the_current_callback_and_then_resumes_the_loop(start: Start) -> None:
    source = f"""
forking.CALLBACK_WAIT_S = forking.PAUSE_S_MAX = {2 * PATIENCE_S}
current_runtime().loop.call_soon_threadsafe(callback)
has_begun.wait()
os.register_at_fork(before=may_end.set)
fork()
run_on_loop(int)
"""
    program = start("None", BUSY_LOOP + source)

    assert ("[True]", (0, "")) == (program.hear(), program.end())


def test_a_fork_warns_and_proceeds_if_the_loop_stays_blocked(start: Start) -> None:
    source = f"""
forking.IDLE_WAIT_S, forking.CALLBACK_WAIT_S, forking.PAUSE_S_MAX = 0, 0.01, {2 * PATIENCE_S}
current_runtime().loop.call_soon_threadsafe(callback)
has_begun.wait()
fork()
may_end.set()
run_on_loop(int)
"""
    program = start("None", BUSY_LOOP + source)
    said, (code, errors) = program.hear(), program.end()

    assert ("[]", 0) == (said, code)
    assert "the child may hang" in errors


def test_a_fork_on_the_loop_does_not_wait_for_itself(start: Start) -> None:
    program = start("None", BUSY_LOOP + "run_on_loop(fork)")

    assert ("[]", (0, "")) == (program.hear(), program.end())
