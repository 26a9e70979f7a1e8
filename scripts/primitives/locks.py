"""Shows the properties of a distributed lock: renewal, expiry, ownership, re-entry and fairness.

The script starts a private Quorate cluster, Redis server or ZooKeeper server, and runs the same steps on it. A is a separate process, so
that it can be paused. The other contenders have a connection each.
"""

import argparse
import asyncio
import logging
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

lazy from redis.asyncio import Redis

from quorate import Backend, Busy, Grant, Lock, connect
from quorate.primitives.backends.keys.backend import backend_of
from quorate.testkit import demo
from quorate.testkit.databases.lock_servers import RedisServer, ZooKeeperServer
from quorate.testkit.databases.servers import running
lazy from quorate import RedisBackend, ZooKeeperBackend

NAME = "invoice/42"
SERVERS = {"redis": RedisServer, "zookeeper": ZooKeeperServer}
TTL_S = 3.0
LONG_TTL_S = 60.0
"""The TTL of all contenders but A. They must keep their positions even on a busy machine."""


@contextmanager
def private_server(kind: str) -> Iterator[str]:
    if kind in SERVERS:
        with running(SERVERS[kind]) as server:
            yield f"127.0.0.1:{server.port}"
    else:
        with demo.temporary_cluster() as cluster:
            yield cluster.endpoints


@asynccontextmanager
async def connected(kind: str, address: str) -> AsyncIterator[Backend]:
    """Connects to a backend. Each backend's optional dependency is imported only if it is used."""
    if kind == "redis":
        async with Redis.from_url(f"redis://{address}") as redis, RedisBackend(redis) as backend:
            yield backend
    elif kind == "zookeeper":
        async with ZooKeeperBackend(address) as backend:
            yield backend
    else:
        async with connect(address) as client:
            yield backend_of(client)


async def hold(kind: str, address: str) -> None:
    """Runs process A, which holds the lock until its standard input is closed."""
    logging.disable(logging.WARNING)  # kazoo warns about the connection that the pause breaks.
    async with connected(kind, address) as backend:
        grant = await Lock(NAME, on=backend, ttl=TTL_S).acquire()
        print(grant.token, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        await grant.release()
        print("it had lost the lock" if grant.lost.is_set() else "it still held the lock")


async def attempt(backend: Backend, *, timeout: float = 0, owner: Grant | None = None) -> str:
    try:
        async with Lock(NAME, on=backend, ttl=LONG_TTL_S, timeout=timeout, owner=owner) as grant:
            return f"acquired with token {grant.token}"
    except Busy:
        return "busy"


def report(topic: str, text: str) -> None:
    print(f"{topic:11}{text}", flush=True)


async def take_over(kind: str, address: str, backend: Backend, findings: list[demo.Finding]) -> Grant:
    """Shows renewal, expiry and ownership, and returns B's grant."""
    holder = await asyncio.create_subprocess_exec(sys.executable, __file__, "--backend", kind, "--hold", address, stdin=PIPE, stdout=PIPE)
    assert holder.stdin is not None and holder.stdout is not None
    try:
        token = int(await holder.stdout.readline())
        report("Renewal", f"A acquires the lock with token {token} and a TTL of {TTL_S:g} s.")
        while_renewed = await attempt(backend, timeout=2 * TTL_S)
        report("", f"B waits for {2 * TTL_S:g} s while A renews it: {while_renewed}.")
        holder.send_signal(signal.SIGSTOP)
        report("Expiry", "A is paused with SIGSTOP, so its renewals stop.")
        grant = await Lock(NAME, on=backend, ttl=LONG_TTL_S, timeout=demo.WAIT_S_MAX).acquire()
        report("", f"B waits again: acquired with token {grant.token}.")
    finally:
        if holder.returncode is None:
            holder.send_signal(signal.SIGCONT)
        holder.stdin.close()
        output, _ = await holder.communicate()
    report("Ownership", f"A resumes, calls release(), and learns that {output.decode().strip()}.")
    async with connected(kind, address) as other:
        after_release = await attempt(other)
    report("", f"C checks whether that has freed B's lock: {after_release}.")
    findings += [
        demo.Finding(
            "A holder keeps its lock for as long as it renews it. Its successor gets a higher fencing token.",
            f"B's attempt of twice the TTL ended as {while_renewed!r}, and the token later went from {token} to {grant.token}",
            while_renewed == "busy" and grant.token > token,
        ),
        demo.Finding(
            "A former holder cannot release its successor's lock.",
            f"after A's release, C's attempt ended as {after_release!r}",
            after_release == "busy",
        ),
    ]
    return grant


async def queue_up(kind: str, address: str, backend: Backend, grant: Grant) -> demo.Finding:
    """Lets waiters arrive one by one, and shows the order in which they acquire the lock."""
    arrived: list[str] = []
    served: list[str] = []

    async def wait(name: str) -> None:
        async with connected(kind, address) as own, Lock(NAME, on=own, ttl=LONG_TTL_S):
            served.append(name)

    async def all_are_queued() -> bool:
        return len(await backend.contenders("lock", NAME)) == 1 + len(arrived)

    async with asyncio.TaskGroup() as tasks:
        for name in "FCGDE":
            arrived.append(name)
            tasks.create_task(wait(name))
            await demo.until(all_are_queued, f"{name} to join the lock's queue")
        report("Fairness", f"Waiters arrive in the order {', '.join(arrived)}, and B releases the lock.")
        await grant.release()
    report("", f"They acquire it in the order {', '.join(served)}.")
    in_order_count = sum(map(str.__eq__, arrived, served))
    return demo.Finding(
        "Waiters are served first come, first served.", f"{in_order_count} of {len(arrived)} kept their place", arrived == served
    )


async def show(kind: str) -> None:
    demo.introduce("Several clients (A to G) compete for one lock. A is a separate process, so that it can be paused.")
    findings: list[demo.Finding] = []
    with private_server(kind) as address:
        report("Backend", f"{kind} at {address}")
        async with connected(kind, address) as backend:
            grant = await take_over(kind, address, backend, findings)
            as_owner, as_stranger = await attempt(backend, owner=grant), await attempt(backend)
            report("Re-entry", f"B locks again with owner=grant: {as_owner}.")
            report("", f"B locks again without it: {as_stranger}.")
            evidence = f"the attempts ended as {as_owner!r} with the grant, and {as_stranger!r} without it"
            findings.append(demo.Finding("Re-entry needs the holder's grant.", evidence, as_stranger == "busy" != as_owner))
            findings.append(await queue_up(kind, address, backend, grant))
    demo.conclude(*findings)


if __name__ == "__main__":
    parser = demo.argument_parser(__doc__)
    parser.add_argument("--backend", choices=["quorate", *SERVERS], default="quorate", help="default: quorate")
    parser.add_argument("--hold", help=argparse.SUPPRESS)
    options = parser.parse_args()
    demo.run(hold(options.backend, options.hold) if options.hold else show(options.backend))
