"""Queues, shared rate limits, watches and commands, beside libraries on Redis and etcd. Quorate's side uses quorate.sync."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from itertools import batched, count, islice
from pathlib import Path

import aetcd
import dramatiq
import limits
from dramatiq.brokers.redis import RedisBroker

from benchmarks.features.cases import Case, Servers, both, numbers, repeated, wait
from quorate import txn
from quorate.sync import DistributedRateLimiter, Queue, connect

DRAMATIQ = "Dramatiq on Redis"
EVENT_COUNT, WRITES_PER_TRANSACTION = 5_000, 125


def queue(servers: Servers) -> Iterator[Case]:
    """The jobs do nothing. The workers are threads of one process, and start with a backlog."""
    client, done = connect(servers.cluster), threading.Semaphore(0)

    def actor() -> dramatiq.Actor:
        name = f"q{next(numbers)}"
        return dramatiq.actor(lambda _: done.release(), broker=RedisBroker(url=servers.redis), actor_name=name, queue_name=name)

    def ours(job_count: int, worker_count: int, payload: str) -> Iterator[None]:
        jobs = Queue(f"q{next(numbers)}", on=client)
        repeated(partial(jobs.put, payload), job_count, 16)()

        def work() -> None:
            with jobs.get():
                pass

        yield
        repeated(work, job_count, worker_count)()

    def theirs(job_count: int, worker_count: int, payload: str) -> Iterator[None]:
        jobs = actor()
        repeated(partial(jobs.send, payload), job_count, 16)()
        worker = dramatiq.Worker(jobs.broker, worker_threads=worker_count, worker_timeout=20)
        yield
        worker.start()
        repeated(done.acquire, job_count)()
        worker.work_queue.join()
        yield
        worker.stop()

    yield both("put", DRAMATIQ, 100, partial(Queue("put", on=client).put, "job"), partial(actor().send, "job"))
    for name, *arguments in ("work-1", 96, 1, "job"), ("work-16", 960, 16, "job"), ("work-16-large", 96, 16, "x" * 100_000):
        yield Case(name, DRAMATIQ, arguments[0], partial(ours, *arguments), partial(theirs, *arguments))


def limit(servers: Servers) -> Iterator[Case]:
    """Each caller may make 100 requests a minute, as in the guides for frameworks."""
    client, item = connect(servers.cluster), limits.parse("100/minute")
    peer = limits.strategies.MovingWindowRateLimiter(limits.storage.storage_from_string(servers.redis))

    def case(name: str, requests_per_caller: int) -> Case:
        limiter = DistributedRateLimiter(name, rate="100/min", on=client)
        ours, theirs = ((str(number // requests_per_caller) for number in count()) for _ in range(2))
        return both(name, "limits on Redis", 160, lambda: limiter.take(next(ours)), lambda: peer.hit(item, name, next(theirs)))

    yield case("new-callers", 1)
    yield case("40-per-caller", 40)


def keys(servers: Servers) -> Iterator[Case]:
    """A watch reads a backlog of events whose values have 100 bytes."""

    async def connect_to_etcd() -> aetcd.Client:
        host, port = servers.etcd.split(",")[0].split(":")
        return await aetcd.Client(host, int(port), options={"grpc.max_receive_message_length": -1}).__aenter__()

    client, peer, names = connect(servers.cluster), wait(connect_to_etcd()), [b"item/%06d" % number for number in range(EVENT_COUNT)]
    for batch in batched(names, WRITES_PER_TRANSACTION, strict=True):
        client.transaction([], [txn.put(name, b"v" * 100) for name in batch])
        wait(peer.transaction([], [peer.transactions.put(name, b"v" * 100) for name in batch], []))
    our_revision, their_revision = client.get(names[0]).mod_revision, wait(peer.get(names[0])).mod_revision

    def ours() -> None:
        with client.watch(prefix="item/", from_revision=our_revision) as events:
            list(islice(events, EVENT_COUNT))

    async def theirs() -> None:
        events = aiter(watch := await peer.watch_prefix(b"item/", start_revision=their_revision))
        for _ in range(EVENT_COUNT):
            await anext(events)
        await watch.cancel()

    yield Case("watch-sync", "aetcd on etcd", EVENT_COUNT, ours, repeated(theirs, 1))


def cli(servers: Servers) -> Iterator[Case]:
    """Each command is a new process."""

    def run(*words: object) -> None:
        subprocess.run(list(map(str, words)), check=True, capture_output=True)

    ours, theirs = partial(run, Path(sys.executable).with_name("quorate")), partial(run, "etcdctl")
    our_cluster, their_cluster = ("--endpoints", servers.cluster), ("--endpoints", servers.etcd)
    ours("put", "greeting", "hello", *our_cluster)
    theirs("put", "greeting", "hello", *their_cluster)
    yield both("get", "etcdctl", 3, partial(ours, "get", "greeting", *our_cluster), partial(theirs, "get", "greeting", *their_cluster))
    yield both("help", "etcdctl", 3, partial(ours, "--help"), partial(theirs, "--help"))
