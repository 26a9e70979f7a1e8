"""A server that forks in C, such as uWSGI, runs none of Python's fork hooks."""

import pytest

from tests.support.sync.programs import name, start

__all__ = ["name", "start"]

LIKE_UWSGI = """
import sys, types
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 0, masterpid=lambda: 0, opt={})
from tests.support.forks import fork_in_c, in_child
"""


def test_a_child_has_its_own_loop_and_none_of_the_parents_locks(start) -> None:
    program = start(
        "sync.InMemoryBackend()",
        """
        from concurrent.futures import ThreadPoolExecutor
        from quorate.sync.bridge.runtime import current_runtime
        grant, loop = Lock("a", on=on, ttl=LONG_S).acquire(), current_runtime().loop
        def work():
            loops = set(ThreadPoolExecutor(8).map(Lock("b", on=on)(lambda _: current_runtime().loop), range(8)))
            return grant.lost.is_set(), len(loops), loop in loops
        # The fork is safe only once the loop's thread is blocked in a system call, which it is while it reads this pipe.
        blocked, (reader, writer) = threading.Event(), os.pipe()
        sys.setswitchinterval(LONG_S)
        loop.call_soon_threadsafe(lambda: (blocked.set(), os.read(reader, 1)))
        blocked.wait()
        say(in_child(work, fork_in_c), grant.lost.is_set())
        os.close(writer)
        """,
        first=LIKE_UWSGI,
    )
    assert "[True, 1, False] False" == program.hear()


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("call", ["Lock('a', on=on).acquire().release()", "run_on_loop(lambda: use_worker(done.set)); done.wait()"])
def test_the_idle_threads_of_the_master_do_not_crash_a_worker(start, call) -> None:
    program = start(
        "sync.InMemoryBackend()",
        f"""
        from queue import SimpleQueue
        from quorate.sync.bridge.calls import run_on_loop
        from quorate.sync.bridge.runtime import current_runtime
        use_worker, done = lambda job: current_runtime().threads.start_worker(job), threading.Event()
        sys.setswitchinterval(LONG_S)
        {call}
        for thread in threading.enumerate():
            if thread.name == "quorate-worker":
                thread.join(5)
        def recurse(depth):
            return depth and list(map(recurse, [depth - 1]))
        def answer(requests):
            while True:
                reply = requests.get()
                reply.put(recurse(30))
        def work():  # New threads overwrite the stacks of the master's threads, and the replies use every bucket of Python's waiters.
            inboxes, replies = [SimpleQueue(), SimpleQueue()], [SimpleQueue() for _ in range(1500)]
            for inbox in inboxes:
                in_daemon(lambda inbox=inbox: answer(inbox))
            return len([(inbox.put(reply), reply.get()) for reply in replies for inbox in inboxes])
        say(in_child(work, fork_in_c))
        """,
        first=LIKE_UWSGI,
    )
    assert "3000" == program.hear()


@pytest.mark.full
def test_timers_run_in_the_master_of_uwsgi_only_while_something_is_held(start) -> None:
    program = start(
        "sync.InMemoryBackend()",
        """
        from quorate.sync.bridge.calls import run_on_loop
        from quorate.sync.bridge.runtime import current_runtime
        fired = threading.Event()
        run_on_loop(lambda: current_runtime().loop.call_later(0.3, fired.set))
        assert fired.is_set() or not fired.wait(0.4)
        with Lock("a", on=on, ttl=LONG_S):
            run_on_loop(lambda: (fired.clear(), current_runtime().loop.call_later(0.01, fired.set)))
            fired.wait()
        """,
        first=LIKE_UWSGI,
    )
    code, errors = program.end()
    assert (0, True) == (code, "--py-call-uwsgi-fork-hooks" in errors), errors
