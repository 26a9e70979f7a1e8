"""A client process of the workload. Each line of its input calls a method of `Commands`, and is answered with a line of JSON."""

import asyncio
import gc
import json
import os
import sys
import time
from contextlib import AsyncExitStack

import uvloop

from benchmarks.expensive import loads
from benchmarks.expensive.ports import DONE, PORTS, Request

INTERVAL_S = 0.005
"""The time between two requests of the light client. It does not wait for responses, or a long stall would count as one slow request."""
WARM_UP_COUNT = 20
AFTERMATH_S = 0.5
"""How long the measurement continues after a load that runs only once, because a server can put off part of the work."""
NICENESS = 10
"""The load runs at a low priority, because it stands for programs on other machines."""


class Commands:
    async def connect(self, kind: str, address: str) -> None:
        port = self._port = PORTS[kind](address, AsyncExitStack())
        self._requests = {"write": port.put(b"light", b"v" * 100), "read": port.get(b"light")}
        while port.outcomes[DONE] < WARM_UP_COUNT:
            await port.burst(self._requests.values())
        port.outcomes.clear()
        gc.freeze()

    async def start(self) -> None:
        """Starts the light client."""
        self._is_stopping = False
        self._sampling = asyncio.create_task(self._sample())

    async def stop(self, after_s: str) -> dict:
        await asyncio.sleep(float(after_s))
        self._is_stopping = True
        return await self._sampling | {"outcomes": self._port.outcomes}

    async def _sample(self) -> dict:
        latencies_ms: dict[str, list[float]] = {kind: [] for kind in self._requests}

        async def timed(kind: str, request: Request) -> None:
            began = time.perf_counter()
            await self._port.attempt(self._port.send(request))
            latencies_ms[kind].append((time.perf_counter() - began) * 1000)

        async with asyncio.TaskGroup() as tasks:
            while not self._is_stopping:
                for kind, request in self._requests.items():
                    tasks.create_task(timed(kind, request))
                    await asyncio.sleep(INTERVAL_S)
        return latencies_ms

    async def prepare(self, load: str, scale: str) -> None:
        self._repeats, self._burst = loads.LOADS[load].repeats, await loads.prepare(load, self._port, seed=0, scale=float(scale))
        os.nice(NICENESS)

    async def send(self, duration_s: str) -> dict:
        began, count = time.monotonic(), 0
        while not count or (self._repeats and time.monotonic() < began + float(duration_s)):
            await self._burst()
            count += 1
        burst_s = (time.monotonic() - began) / count
        await asyncio.sleep(0 if self._repeats else AFTERMATH_S)
        return {"burst_s": burst_s, "outcomes": self._port.outcomes}


async def main() -> None:
    commands = Commands()
    while words := (await asyncio.to_thread(sys.stdin.readline)).split():
        print(json.dumps(await getattr(commands, words[0])(*words[1:]) or {}), flush=True)


if __name__ == "__main__":
    uvloop.run(main())
