"""Holders of locks, each in a process of its own that stops itself (SIGSTOP) at one turn of its event loop: between two awaits.

    python -m tests.support.paused_holders BACKEND ADDRESS NAME TURN...

Turns are counted from the request for the lock; IN_BLOCK and IN_RELEASE name two turns whose numbers vary. The lock of each is NAME/TURN.
What happens is printed, a line each: TURN EVENT TOKEN. After an empty line all have stopped or ended; the next line of the standard input
resumes them. The caller must finally kill the process group.
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from selectors import EpollSelector

from redis.asyncio import Redis

from quorate import Busy, Client, Lock, LockLost, RedisBackend, SqlBackend, ZooKeeperBackend, connect
from quorate.primitives.backends.interface import Backend

TTL_S = 2.0
HOLD_S = 0.8
"""Long enough for a renewal, which comes after a third of the ttl."""
TOO_LATE_S = 10.0
IN_BLOCK, IN_RELEASE = 0, -1
"""The first turn inside the block, and the first turn after it."""


@asynccontextmanager
async def backend_at(kind: str, address: str) -> AsyncIterator[Client | Backend]:
    match kind:
        case "redis":
            async with Redis.from_url(f"redis://{address}") as redis:
                yield RedisBackend(redis)
        case "zookeeper":
            async with ZooKeeperBackend(address) as backend:
                yield backend
        case "sql":
            async with SqlBackend(address) as backend:
                yield backend
        case _:
            async with connect(address) as client:
                yield client


class StoppingSelector(EpollSelector):
    """A selector that counts turns, because the event loop calls it once in each."""

    def __init__(self) -> None:
        super().__init__()
        self.turns_left = 0
        """While this is 0, turns are not counted."""
        self.has_stopped = False

    def select(self, timeout: float | None = None) -> list[tuple[object, int]]:
        if self.turns_left:
            self.turns_left -= 1
            if not self.turns_left:
                self.has_stopped = True
                os.kill(os.getpid(), signal.SIGSTOP)
        return super().select(timeout)


def tell(turn: int, event: str, token: int = 0) -> None:
    os.write(1, f"{turn} {event} {token}\n".encode())  # one write, which no other process can split


async def hold(on: Client | Backend, name: str, turn: int, selector: StoppingSelector) -> None:
    """A holder that always writes at the end of its block."""
    selector.turns_left = max(turn, 0)
    try:
        async with Lock(name, on=on, ttl=TTL_S, timeout=TTL_S) as grant:
            token = grant.token
            tell(turn, "entered", token)
            if turn == IN_BLOCK:
                selector.turns_left = 1
            try:
                await asyncio.sleep(HOLD_S)
                if selector.has_stopped:
                    await asyncio.sleep(TOO_LATE_S)  # the loss of the lock has to end this
            except asyncio.CancelledError:
                tell(turn, "cancelled")
                raise
            finally:
                tell(turn, "writes", token)
            if turn == IN_RELEASE:
                selector.turns_left = 1
        tell(turn, "released")
    except (LockLost, Busy) as error:
        tell(turn, type(error).__name__)


def live(kind: str, address: str, name: str, turn: int) -> None:
    selector = StoppingSelector()

    async def run() -> None:
        async with backend_at(kind, address) as on:
            await hold(on, f"{name}/{turn}", turn, selector)
            selector.turns_left = 0
            if leaving := [task for task in asyncio.all_tasks() if task.get_coro().__name__ == "leave_with_retries"]:
                await asyncio.wait(leaving, timeout=TOO_LATE_S)  # on a busy machine a waiter leaves the queue in the background

    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
        runner.run(run())


def main(kind: str, address: str, name: str, *turns: str) -> None:
    children: dict[int, int] = {}
    if kind == "sql":
        SqlBackend(address)  # This imports SQLAlchemy and the driver once, instead of in each child.
    for turn in map(int, turns):
        pid = os.fork()
        if not pid:
            live(kind, address, name, turn)
            os._exit(0)  # a normal exit of this many interpreters takes seconds
        children[pid] = turn
    for _ in turns:
        pid, status = os.waitpid(-1, os.WUNTRACED)
        if os.WIFSTOPPED(status):
            tell(children[pid], "stopped")
        else:
            del children[pid]
    os.write(1, b"\n")
    sys.stdin.readline()
    for pid in children:
        os.kill(pid, signal.SIGCONT)
    for pid in children:
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
