"""A program that runs with any release: many tasks take turns at a semaphore, and append `+TOKEN` and `-TOKEN` to a shared file.

Arguments: BACKEND PORT NAME PERMITS FILE. It prints the path of its Quorate, and begins when it reads a line."""

import asyncio
import os
import random
import sys
from contextlib import suppress

from redis.asyncio import Redis

import quorate

TASK_COUNT = 25
TURN_COUNT = 4


async def main(backend: str, port: str, name: str, permits: str, path: str) -> None:
    place = quorate.RedisBackend(Redis(port=int(port))) if backend == "redis" else quorate.ZooKeeperBackend(f"127.0.0.1:{port}")
    log, rng = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT), random.Random(1)

    async def take_turn(timeout: float | None) -> None:
        async with quorate.Semaphore(name, permits=int(permits), on=place, ttl=300, timeout=timeout) as grant:
            os.write(log, f"+{grant.token}\n".encode())
            await asyncio.sleep(0.003)
            os.write(log, f"-{grant.token}\n".encode())

    async def take_turns() -> None:
        for _ in range(TURN_COUNT):
            with suppress(quorate.Busy):
                await take_turn(rng.uniform(0.01, 0.1))
            await take_turn(None)

    await place.contenders("semaphore", name)
    print(quorate.__file__, flush=True)
    sys.stdin.readline()
    await asyncio.gather(*(take_turns() for _ in range(TASK_COUNT)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
