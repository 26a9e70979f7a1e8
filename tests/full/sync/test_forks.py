"""A forked child reconnects with a session of its own, holds none of its parent's locks, and disturbs nothing of its parent's."""

import pytest

from quorate.sync import Lock
from tests.support.databases import mariadb, postgresql
from tests.support.sync.programs import EVERY_SERVER, Site, Start, cluster, name, redis_server, site, start, zookeeper_server
from tests.support.waiting import PATIENCE_S

__all__ = ["cluster", "mariadb", "name", "postgresql", "redis_server", "site", "start", "zookeeper_server"]

EVERY_BACKEND = pytest.mark.parametrize("site", ["cluster", "redis", "redis.asyncio", "zookeeper"], indirect=True)


@pytest.mark.exhaustive(keep=4)
@EVERY_BACKEND
@pytest.mark.parametrize("is_used", [False, True], ids=["before first use", "after use"])
def test_a_parent_its_child_and_its_grandchild_exclude_each_other(site: Site, start: Start, name: str, is_used: bool) -> None:
    program = start(
        site.source,
        f"""
        lock = Lock(name, on=on, ttl=LONG_S)
        def work():
            for _ in range(20):
                with lock as grant:
                    os.mkdir("held")
                    say(grant.token)
                    os.rmdir("held")
        if {is_used}:
            lock.acquire().release()
        for generation in range(2):
            if os.fork():
                work()
                wait_for_child()
                break
            lock.acquire().release()
        else:
            work()
        """,
    )
    tokens = [int(program.hear()) for _ in range(60)]

    assert ((0, ""), sorted(set(tokens)), []) == (program.end(), tokens, site.tokens(name))


@EVERY_BACKEND
@pytest.mark.parametrize("ending", ["sys.exit()", "on.close(); gc.collect(); sys.exit()", "pass"])
def test_a_child_neither_holds_nor_releases_the_locks_of_its_parent(site: Site, start: Start, name: str, ending: str) -> None:
    program = start(
        site.source,
        f"""
        lock, other = Lock(name, on=on, ttl=LONG_S, timeout=0), Lock(name + "/other", on=on, ttl=LONG_S).acquire()
        def error_of(function):
            try:
                function()
            except QuorateError as error:
                return type(error).__name__
        try:
            with lock as grant:
                say(grant.token)
                if not os.fork():
                    other.release()
                    say(grant.lost.wait(), error_of(lambda: grant.token), error_of(lock.acquire))
                    Lock(name + "/child", on=on, ttl=LONG_S).acquire()
                    {ending}
                else:
                    wait_for_child()
                    say(grant.token, bool(other.token))
                    pause()
        except LockLost as error:
            assert "before fork()" in str(error) and {ending == "pass"}
        else:
            assert grant.is_released
            lock.acquire()
        """,
    )
    token = program.hear()

    assert ("True LockLost Busy", f"{token} True") == (program.hear(), program.hear())
    assert ([int(token)], 1) == (site.tokens(name), len(site.tokens(f"{name}/other")))
    assert "close" in ending or [] == site.tokens(f"{name}/child")
    program.resume()
    assert ((0, ""), []) == (program.end(), site.tokens(name))


@pytest.mark.exhaustive(keep=2)
@EVERY_BACKEND
def test_forks_do_not_disturb_threads_that_are_calling(site: Site, start: Start) -> None:
    program = start(
        site.source,
        """
        import warnings
        warnings.filterwarnings("ignore", "This process .* is multi-threaded")
        lock, limiter, is_done = Lock(name, on=on, ttl=LONG_S), RateLimiter("limiter", rate="2000/s", burst=1), False
        def work():
            while not is_done:
                with limiter, lock, Lock(name + "/inner", on=on):
                    pass
        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for _ in range(15):
            if not os.fork():
                with limiter, lock:
                    gc.collect()
                sys.exit()
            wait_for_child()
            say("forked")
        is_done = True
        """,
    )

    assert ["forked"] * 15 == [program.hear() for _ in range(15)]
    assert (0, "") == program.end()


def test_a_fork_while_another_thread_creates_a_backend_does_not_leave_the_child_with_a_locked_import(start: Start) -> None:
    program = start(
        "sync.InMemoryBackend()",
        """
        is_importing, is_forking = threading.Event(), threading.Event()
        def create():
            sync.Backend(lambda: __import__("colorsys") and __import__("quorate").InMemoryBackend())
        def on_event(event, arguments):
            if event == "exec" and "colorsys" in getattr(arguments[0], "co_filename", ""):
                is_importing.set()
                is_forking.wait()
        sys.addaudithook(on_event)
        os.register_at_fork(before=is_forking.set)
        in_daemon(create)
        is_importing.wait()
        if os.fork():
            wait_for_child()
        else:
            create()
        """,
    )

    assert (0, "") == program.end()


FIRST_CALL, CODE_ON_THE_LOOP = "Lock(name, on=on).acquire().release()", "run_on_loop(lambda: __import__('colorsys'))"


@pytest.mark.parametrize(
    ("site", "call"),
    [("cluster", CODE_ON_THE_LOOP), *((site, FIRST_CALL) for site in ("cluster", "redis", "redis.asyncio", "zookeeper"))],
    indirect=["site"],
)
def test_a_child_can_import_whatever_the_background_threads_were_importing(site: Site, start: Start, call: str) -> None:
    """Each import in one of Quorate's threads stops half-way until the main thread forks. The child then imports the same modules."""
    program = start(
        site.source,
        f"""
        import contextlib, queue
        from quorate.sync.bridge.calls import run_on_loop
        modules, is_importing, is_forking = [], queue.SimpleQueue(), threading.Event()
        def on_event(event, arguments):
            if event not in ("import", "exec") or threading.current_thread().name in ("MainThread", "caller"):
                return
            if event == "import":
                modules.append(arguments[0])
            elif not is_forking.is_set():
                is_importing.put(True)
                is_forking.wait()
        def work():
            {call}
            is_importing.put(False)
        sys.addaudithook(on_event)
        os.register_at_fork(before=is_forking.set, after_in_parent=is_forking.clear)
        threading.Thread(target=work, name="caller", daemon=True).start()
        while is_importing.get():
            if not os.fork():
                signal.alarm({PATIENCE_S / 2:.0f})
                for module in modules:
                    with contextlib.suppress(ImportError):
                        __import__(module)
                os._exit(0)
            assert 0 == os.wait()[1], modules
        is_forking.set()
        """,
    )

    assert (0, "") == program.end()


@EVERY_SERVER
def test_the_death_of_a_parent_frees_its_lock_although_its_child_lives(site: Site, start: Start, name: str) -> None:
    program = start(
        site.source,
        """
        Lock(name, on=on, ttl=2).acquire()
        if not os.fork():
            with Lock(name + "/child", on=on, ttl=LONG_S) as grant:
                say("forked")
                pause()
                say(bool(grant.token))
        forever()
        """,
    )
    program.hear()
    program.process.kill()
    Lock(name, on=site.on, timeout=PATIENCE_S).acquire().release()
    program.resume()

    assert "True" == program.hear()


@pytest.mark.exhaustive(keep=6)
@EVERY_SERVER
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_process_of_multiprocessing_releases_its_locks_after_its_threads_have_ended(
    site: Site, start: Start, name: str, method: str
) -> None:
    program = start(
        site.source,
        f"""
        import multiprocessing
        lock = Lock(name, on=on, ttl=LONG_S)
        def outlive(grant):
            threading.main_thread().join()
            with Lock(name + "/other", on=on):
                say(bool(grant.token))
        def work():
            threading.Thread(target=outlive, args=[lock.acquire()]).start()
        if __name__ == "__main__":
            lock.acquire().release()
            (process := multiprocessing.get_context({method!r}).Process(target=work)).start()
            process.join()
            sys.exit(process.exitcode)
        """,
    )

    assert ("True", (0, ""), []) == (program.hear(), program.end(), site.tokens(name))


def test_the_workers_of_a_pool_write_exactly_once_with_sessions_of_their_own(site: Site, start: Start) -> None:
    program = start(
        site.source,
        """
        import multiprocessing
        counter, group = Counter(name, on=on), on.group("default")
        def add(_):
            return counter.add()
        counter.add()
        with multiprocessing.get_context("fork").Pool(4) as pool:
            assert list(range(2, 202)) == sorted(pool.map(add, range(200), 1))
        say(counter.add())
        """,
    )

    assert ("202", (0, "")) == (program.hear(), program.end())


def test_a_child_leaves_the_blocks_leases_watches_and_jobs_of_its_parent_alone(site: Site, start: Start) -> None:
    program = start(
        site.source,
        """
        import contextlib
        (queue := Queue(name, on=on)).put("job")
        terms, scan = __import__("queue").SimpleQueue(), on.leadership()
        with (
            on, on.lease(ttl=LONG_S) as lease, on.watch(name) as watch, queue.get() as job, Barrier(name, parties=1, on=on),
            sync.Registration("service", address="127.0.0.1:1", on=on), Election(name, on=on).leading(terms.put),
            sync.Gossip("member", listen="127.0.0.1:0"),
        ):
            term, _ = terms.get(), next(scan)
            if not os.fork():
                assert lease.lost.is_set() and term.lost.is_set()
                for call in (lease.keep_alive, watch.get, scan.__next__, job.requeue, lambda: term.proclaim("child")):
                    try:
                        call()
                    except QuorateError as error:
                        assert "before fork()" in str(error), error
                    else:
                        raise AssertionError(call)
                on.put(name, "from the child")
                sys.exit()
            wait_for_child()
            say(watch.get().current.text, bool(lease.keep_alive() and job.token and term.token), queue.stats().running)
            say(len(sync.ServiceClient("service", on=on).instances()))
        """,
    )

    assert ("from the child True 1", "1", (0, "")) == (program.hear(), program.hear(), program.end())


@pytest.mark.parametrize("site", ["redis"], indirect=True)
def test_a_child_and_a_grandchild_exit_normally_after_their_parent_has_resolved_a_host_name(site: Site, start: Start) -> None:
    program = start(
        site.source.replace("127.0.0.1", "localhost"),
        """
        Lock(name, on=on).acquire().release()
        for generation in range(2):
            if os.fork():
                wait_for_child()
                break
        """,
    )

    assert (0, "") == program.end()


def test_a_child_gets_an_error_for_the_embedded_node_of_its_parent(start: Start) -> None:
    program = start(
        "sync.embedded(os.path.abspath('data'))",
        """
        with on, Lock(name, on=on) as grant:
            if not os.fork():
                try:
                    on.get("key")
                except QuorateError as error:
                    say(error)
                with sync.embedded(os.path.abspath("other")) as own:
                    own.put("key", "child")
                sys.exit()
            wait_for_child()
            say(on.put("key", "parent", previous=True).previous, bool(grant.token))
        """,
    )

    assert "before fork()" in program.hear()
    assert ("None True", (0, "")) == (program.hear(), program.end())


def test_a_child_gets_an_empty_backend_in_memory(start: Start) -> None:
    program = start(
        "sync.InMemoryBackend()",
        """
        lock = Lock(name, on=on, timeout=0)
        with lock:
            if not os.fork():
                with lock:
                    sys.exit()
            wait_for_child()
        """,
    )

    assert (0, "") == program.end()
