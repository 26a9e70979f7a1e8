"""Applications of this release and of the previous one share a cluster, which runs either release."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.transactions import Outcome
from tests.support.older_release import install_older_release
from tests.support.transactions.services import new_stock, stock_of, until_ended

PROGRAM = """
import asyncio, os, sys
from sqlalchemy import text
from quorate.transactions import Coordinator

endpoints, url, role = sys.argv[1:]
os.environ["QUORATE_SERVICE"] = "shop"
coordinator = Coordinator(endpoints)
shop = coordinator.database("shop", url, mode="at")

@coordinator.action
async def book(seats): ...

@book.cancel
async def cancel_booking(seats):
    print("cancelled", list(seats), flush=True)

async def main():
    async with coordinator:
        print("ready", flush=True)
        if role == "waits":
            await asyncio.Event().wait()
        async with coordinator.begin() as tx:
            async with shop.session() as session:
                await session.execute(text("UPDATE stock SET n = n - 3"))
            await book((1, 2))
            print(tx.gid, flush=True)
            os._exit(9)

asyncio.run(main())
"""


@pytest.mark.parametrize("are_nodes_older", [True, False], ids=["older nodes", "newer nodes"])
async def test_processes_of_both_releases_finish_the_branches_of_each_other(tmp_path: Path, are_nodes_older: bool) -> None:
    older = install_older_release(tmp_path / "older")
    (tmp_path / "shop.py").write_text(PROGRAM)
    url = await new_stock(None, tmp_path, "shop")

    async def start(role: str, release: dict[str, str]) -> asyncio.subprocess.Process:
        command = sys.executable, str(tmp_path / "shop.py"), cluster.endpoints, url, role
        process = await asyncio.create_subprocess_exec(*command, env=os.environ | release, stdout=asyncio.subprocess.PIPE)
        processes.append(process)
        assert b"ready\n" == await process.stdout.readline()
        return process

    async def crash(release: dict[str, str]) -> str:
        return (await (await start("crashes", release)).communicate())[0].decode().strip()

    processes: list[asyncio.subprocess.Process] = []
    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.start(environment=older if are_nodes_older else None)
        await asyncio.to_thread(cluster.wait_ready)
        try:
            async with connect(cluster.endpoints) as client:
                for survivor, victim in (older, {}), ({}, older):
                    waiting = await start("waits", survivor)
                    assert Outcome.ROLLED_BACK == await until_ended(client, await crash(victim))
                    assert b"cancelled [1, 2]\n" == await waiting.stdout.readline()
                    assert 10 == await stock_of(url)
                    waiting.kill()
        finally:
            for process in processes:
                if process.returncode is None:
                    process.kill()
                await process.wait()
