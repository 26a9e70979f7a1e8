"""Interpreter exit releases locks, prints nothing and never hangs. Importing the API starts nothing."""

import pytest

from quorate.cluster.local import LocalCluster
from quorate.sync import Queue
from tests.support.databases import mariadb, postgresql
from tests.support.sync.programs import EVERY_SERVER, Site, Start, cluster, name, redis_server, site, start, zookeeper_server
from tests.support.waiting import wait_until

__all__ = ["cluster", "mariadb", "name", "postgresql", "redis_server", "site", "start", "zookeeper_server"]

HOLDERS = {
    "acquire without release": "lock.acquire()",
    "campaign without release": "election.campaign()",
    "suspended generator": "rows = lock(lambda: (yield))(); next(rows)",
    "block that is never left": "lock.__enter__()",
    "daemon that sleeps": "in_daemon(lock(forever))",
    "daemon that checks its token": "in_daemon(check_token)",
    "daemon that checks its token without a block": "g = lock.acquire(); in_daemon(lambda: any(not g.token for _ in iter(int, 1)))",
    "daemon that waits for the loss": "in_daemon(wait_for_loss)",
    "daemons that take turns": "[in_daemon(take_turns) for _ in range(8)]",
    "leader function": "election.leading(lambda term: term.lost.wait()).__enter__()",
    "leader function that checks its token": "election.leading(lambda term: [term.token for _ in iter(int, 1)]).__enter__()",
}
DAEMONS = """
lock, election = Lock(name, on=on, ttl=LONG_S), Election(name, on=on, ttl=LONG_S)
def check_token():
    with lock as grant:
        while grant.token:
            time.sleep(0.0001)
def wait_for_loss():
    with lock as grant:
        grant.lost.wait()
def take_turns():
    while True:
        with lock:
            pass
"""


@pytest.mark.exhaustive(keep=18)
@EVERY_SERVER
@pytest.mark.parametrize("holder", HOLDERS)
def test_exit_releases_a_lock_silently(site: Site, start: Start, name: str, holder: str) -> None:
    program = start(site.source, f"{DAEMONS}{HOLDERS[holder]}\npause()")
    wait_until(lambda: site.tokens(name) + site.tokens(name, "election"))
    program.resume()

    assert ((0, ""), []) == (program.end(), site.tokens(name) + site.tokens(name, "election"))


def test_exit_requeues_a_job_and_ends_every_kind_of_wait_silently(site: Site, start: Start, name: str) -> None:
    (queue := Queue(name, on=site.on)).put("job")
    program = start(
        site.source,
        """
        queue = Queue(name, on=on, ttl=LONG_S)
        def work():
            for job in queue:
                with job:
                    while job.token:
                        time.sleep(0.0001)
        for wait in (
            work, work, Latch(name, count=1, on=on).wait, Barrier(name, parties=2, on=on).__enter__, lambda: list(on.watch(name)),
            lambda: list(on.leadership()), lambda: [on.put(name, "x") for _ in iter(int, 1)], lambda: list(Election(name, on=on).observe()),
        ):
            in_daemon(wait)
        sync.Registration("service", address="127.0.0.1:1", on=on, check=forever).__enter__()
        sync.Gossip("member", listen="127.0.0.1:0").__enter__()
        pause()
        """,
    )
    wait_until(lambda: queue.stats().running)
    program.resume()

    assert ((0, ""), 0, 1) == (program.end(), queue.stats().running, queue.size())


@pytest.mark.parametrize("holder", ["acquire without release", "daemons that take turns", "leader function"])
def test_exit_does_not_wait_for_a_cluster_that_is_stopped(site: Site, cluster: LocalCluster, start: Start, name: str, holder: str) -> None:
    program = start(site.source, f"{DAEMONS}{HOLDERS[holder]}\npause()")
    wait_until(lambda: site.tokens(name) + site.tokens(name, "election"))
    cluster.pause(cluster.names[0])
    try:
        program.resume()
        assert (0, "") == program.end()
    finally:
        cluster.resume(cluster.names[0])


@EVERY_SERVER
def test_exit_does_not_wait_for_a_leader_function_that_ignores_the_loss(site: Site, start: Start) -> None:
    program = start(
        site.source,
        """
        Election(name, on=on, ttl=LONG_S).leading(lambda term: (say("leading"), forever())).__enter__()
        pause()
        """,
    )
    program.hear()
    program.resume()

    assert (0, "") == program.end()


@EVERY_SERVER
@pytest.mark.parametrize("is_used", [False, True], ids=["first use", "later use"])
def test_a_thread_that_outlives_the_main_thread_keeps_working(site: Site, start: Start, name: str, is_used: bool) -> None:
    program = start(
        site.source.replace("127.0.0.1", "localhost"),
        f"""
        held = Lock(name, on=on, ttl=LONG_S).acquire() if {is_used} else None
        def outlive():
            threading.main_thread().join()
            with Lock(name + "/other", on=on) as grant:
                say(bool((held or grant).token))
        threading.Thread(target=outlive).start()
        """,
    )

    assert ("True", (0, ""), []) == (program.hear(), program.end(), site.tokens(name))


@pytest.mark.parametrize("is_first", [False, True], ids=["registered after the import", "registered before the import"])
def test_an_exit_handler_can_use_its_lock_and_its_client(site: Site, start: Start, name: str, is_first: bool) -> None:
    registration = "import atexit; atexit.register(lambda: say_goodbye())"
    program = start(
        site.source,
        f"""
        def say_goodbye():
            with Lock(name + "/other", on=on):
                on.put(name, str(grant.token))
        {"" if is_first else registration}
        grant = Lock(name, on=on, ttl=LONG_S).acquire()
        """,
        first=registration if is_first else "",
    )

    assert ((0, ""), []) == (program.end(), site.tokens(name))
    assert site.on.get(name) is not None


def test_exit_stops_an_embedded_node_and_frees_its_locks(start: Start) -> None:
    for expected in "12":
        program = start(
            "sync.embedded(os.path.abspath('data'))",
            """
            Lock(name, on=on, ttl=LONG_S, timeout=0).acquire()
            say(Counter(name, on=on).add())
            """,
        )
        assert (expected, (0, "")) == (program.hear(), program.end())


def test_importing_and_constructing_start_no_thread_and_open_no_file(start: Start) -> None:
    program = start(
        "None",
        """
        import redis
        before = os.listdir("/proc/self/fd")
        from quorate.sync import *
        on = connect("127.0.0.1:1")
        for each in (on, on.group("other"), InMemoryBackend(), RedisBackend(redis.Redis("127.0.0.1", 1)), ZooKeeperBackend("127.0.0.1:1")):
            Lock(name, on=each)(print), Semaphore(name, permits=2, on=each), Election(name, on=each).leading(print)
        Queue(name, on=on), Latch(name, count=1, on=on), Barrier(name, parties=2, on=on), Counter(name, on=on), on.txn()
        ReadWriteLock(name, on=on).read(), RateLimiter(name, rate="1/s").allow(), DistributedRateLimiter(name, rate="1/s", on=on)
        Registration("a", address="127.0.0.1:1", on=on), ServiceClient("a", on=on), DnsServer("a", listen="127.0.0.1:0", on=on)
        Gossip("a", listen="127.0.0.1:0"), Lock.all("a", "b", on=on)
        say(len(os.listdir("/proc/self/task")), before == os.listdir("/proc/self/fd"))
        """,
    )

    assert ("1 True", (0, "")) == (program.hear(), program.end())


@pytest.mark.timeout(900)
def test_fifty_thousand_calls_leave_no_task_thread_or_object_behind(start: Start) -> None:
    program = start(
        "sync.embedded(os.path.abspath('data'))",
        """
        import asyncio, contextlib
        from quorate.sync.bridge.runtime import current_runtime
        from tests.support.waiting import wait_until
        memory = sync.InMemoryBackend()
        held, service = Lock("held", on=memory, ttl=LONG_S).acquire(), sync.ServiceClient("a", on=["127.0.0.1:1"])
        lock, counter = Lock(name, on=on), Counter(name, on=memory)
        def call(count):
            for number in range(count // 20):
                for _ in range(14):
                    counter.get()
                held.lost.wait(0), service.call(str), next(on.leadership())
                with contextlib.suppress(Busy), Lock("held", on=memory, timeout=0):
                    pass
                if number % 2:
                    with lock, on.watch(name) as watch:
                        watch.get(timeout=0)
                else:
                    (thread := threading.Thread(target=lambda: lock.acquire().release())).start(), thread.join()
        async def drop_cancelled_timers():  # asyncio keeps them, with their contexts, until it has more than a hundred.
            for _ in range(200):
                asyncio.get_running_loop().call_later(LONG_S, int).cancel()
            await asyncio.sleep(0)
        def count():
            asyncio.run_coroutine_threadsafe(drop_cancelled_timers(), current_runtime().loop).result()
            gc.collect()
            object_count = sum(type(each).__name__ != "Entry" for each in gc.get_objects())  # The node's log keeps its entries.
            return len(asyncio.all_tasks(current_runtime().loop)), threading.active_count(), object_count
        call(2_000)
        before = count()
        for _ in range(50):
            call(1_000)
            say("working")
        say(*(later - earlier for earlier, later in zip(before, count())))
        """,
    )
    task_count, thread_count, object_count = map(int, [program.hear() for _ in range(51)][-1].split())

    # Each kind of call runs at least 1,250 times, so any leak exceeds these limits, which allow for the node's background work.
    assert (True, True, True) == (task_count < 10, thread_count < 5, object_count < 1_000), (task_count, thread_count, object_count)
