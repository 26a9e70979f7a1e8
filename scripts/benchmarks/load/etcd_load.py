"""Load generator for etcd that uses the asyncio client aetcd. Usage: etcd_load.py ENDPOINTS. See generator.py for the requests."""

import sys

import aetcd
import uvloop
from generator import KEY_COUNT, VALUE, Client, key, serve

# One gRPC channel per member. Eight channels were no faster with 64 or 256 requests in flight.
CONNECTIONS = 3
KEYS = [key(number).encode() for number in range(KEY_COUNT)]


class Etcd:
    def __init__(self, client: aetcd.Client) -> None:
        self._client = client

    async def write(self, number: int) -> object:
        return await self._client.put(KEYS[number], VALUE)

    async def read(self, number: int) -> object:
        return await self._client.get(KEYS[number])  # Reads are linearizable by default.

    async def close(self) -> None:
        await self._client.close()


def main() -> None:
    endpoints = [endpoint.rsplit(":", 1) for endpoint in sys.argv[1].split(",")]

    async def connect(number: int) -> Client:
        host, port = endpoints[number % len(endpoints)]
        client = aetcd.Client(host, int(port))
        await client.connect()
        return Etcd(client)

    serve(connect, CONNECTIONS, uvloop.run)


if __name__ == "__main__":
    main()
