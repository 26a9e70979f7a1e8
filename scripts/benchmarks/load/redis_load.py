"""Load generator for Redis that uses redis-py's asyncio client with hiredis. Usage: redis_load.py ENDPOINT.

See generator.py for the requests. As with the other systems, there are at most eight connections. redis-py sends one command at a time on
each connection. With more than eight requests in flight, the loops wait for a free connection, and that wait is part of the measured
latency.
"""

import sys
from contextlib import AbstractAsyncContextManager

import redis.asyncio
import uvloop
from generator import CONNECTIONS_MAX, KEY_COUNT, VALUE, Client, key, lock_loops, serve

KEYS = [key(number).encode() for number in range(KEY_COUNT)]


class Redis:
    def __init__(self, client: redis.asyncio.Redis) -> None:
        self._client = client

    async def write(self, number: int) -> object:
        return await self._client.set(KEYS[number], VALUE)

    async def read(self, number: int) -> object:
        return await self._client.get(KEYS[number])

    async def close(self) -> None:
        await self._client.aclose()

    def lock(self, name: str) -> AbstractAsyncContextManager[object]:
        return self._client.lock(f"lock/{name}", timeout=10)  # Polls at the default interval of 0.1 s.


async def measure_locks(host: str, port: int, op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
    client = Redis(redis.asyncio.Redis(host=host, port=port, max_connections=2 * in_flight))  # A waiter holds no connection.
    await lock_loops(op, [client.lock], in_flight, warm_s, measured_s)
    await client.close()


def main() -> None:
    host, port = sys.argv[1].rsplit(":", 1)

    async def connect(number: int) -> Client:
        pool = redis.asyncio.BlockingConnectionPool(host=host, port=int(port), max_connections=CONNECTIONS_MAX)
        return Redis(redis.asyncio.Redis.from_pool(pool))

    def locks(op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
        uvloop.run(measure_locks(host, int(port), op, in_flight, warm_s, measured_s))

    serve(connect, 1, uvloop.run, locks)  # A single pool owns all connections.


if __name__ == "__main__":
    main()
