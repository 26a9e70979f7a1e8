"""During a rolling upgrade, clients of the previous release and of this one share one limit, on the nodes of either."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from random import Random
from subprocess import PIPE

import pytest

from quorate import DistributedRateLimiter, connect
from quorate.cluster.local import LocalCluster
from tests.support.older_release import install_older_release
from tests.support.waiting import PATIENCE_S, until

MODES = ("owner", "quota", "strict")
KEYS = ("ada", "x" * 300)
OLDER_CLIENT = f"""
import asyncio, json, sys
from quorate import DistributedRateLimiter, connect

assert "quorate._renamed" in sys.modules, "this is not the older release"

async def main():
    async with connect(sys.argv[1], timeout={PATIENCE_S}) as client:
        limiters = [DistributedRateLimiter(mode, rate="10/h", on=client, mode=mode, timeout={PATIENCE_S}) for mode in {MODES}]
        allowed = [sum([(await limiter.take(key)).allowed for _ in range(6)]) for limiter in limiters for key in {KEYS}]
        print(json.dumps([allowed, [limiter._share.parts for limiter in limiters]]))

asyncio.run(main())
"""


@pytest.mark.parametrize("nodes", ["older", "newer"])
async def test_clients_of_both_releases_share_a_limit(nodes: str, tmp_path: Path) -> None:
    older = install_older_release(tmp_path / "older")
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start(environment=older if nodes == "older" else None)
        cluster.wait_ready(timeout_s=PATIENCE_S)
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            limiters = [DistributedRateLimiter(mode, rate="10/h", on=client, mode=mode, timeout=PATIENCE_S) for mode in MODES]

            async def take_six() -> list[int]:
                return [sum([(await limiter.take(key)).allowed for _ in range(6)]) for limiter in limiters for key in KEYS]

            assert [6] * 6 == await take_six()
            command = [sys.executable, "-c", OLDER_CLIENT, cluster.endpoints]
            printed = await asyncio.to_thread(subprocess.check_output, command, env=os.environ | older, cwd=tmp_path)
            assert [[4] * 6, [2] * 3] == json.loads(printed)
            assert [0] * 6 == await take_six()
            await until(lambda: all(limiter._share.parts == 1 for limiter in limiters), "the older client has left")


BUSY_OLDER_CLIENT = f"""
import asyncio, sys
from quorate import DistributedRateLimiter, connect

assert "quorate._renamed" in sys.modules, "this is not the older release"

async def main():
    async with connect(sys.argv[1], timeout={PATIENCE_S}) as client:
        limiter = DistributedRateLimiter("api", rate="103/h", on=client, timeout={PATIENCE_S}, fallback=False)
        while key := (await asyncio.to_thread(sys.stdin.readline)).strip():
            print(int(await limiter.allow(key)), flush=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("nodes", ["older", "newer"])
async def test_clients_of_both_releases_draw_exactly_the_limit_from_the_same_pools(nodes: str, tmp_path: Path) -> None:
    older, rng = install_older_release(tmp_path / "older"), Random(1)
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start(environment=older if nodes == "older" else None)
        cluster.wait_ready(timeout_s=PATIENCE_S)
        command = [sys.executable, "-c", BUSY_OLDER_CLIENT, cluster.endpoints]
        process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env=os.environ | older, cwd=tmp_path)

        async def allow_in_older(key: str) -> bool:
            process.stdin.write(f"{key}\n".encode())
            return bool(int(await process.stdout.readline()))

        try:
            async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
                limiter = DistributedRateLimiter("api", rate="103/h", on=client, timeout=PATIENCE_S, fallback=False)
                for key in "abcde":
                    turns = ([limiter.allow], [allow_in_older], [limiter.allow, allow_in_older])
                    admitted_count = 0
                    for turn in [*rng.choices(turns, [4, 1, 1], k=120), *[turns[-1]] * 20]:
                        admitted_count += sum(await asyncio.gather(*(allow(key) for allow in turn)))
                    assert 103 == admitted_count
        finally:
            process.kill()
            await process.wait()
