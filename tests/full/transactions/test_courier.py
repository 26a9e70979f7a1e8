"""The Node.js service of the example shop takes part in a durable saga, and ignores repeated and late requests."""

import os
import socket
import subprocess

import httpx
import pytest

from quorate.cluster.local.ports import free_ports
from quorate.transactions import Coordinator, RolledBack
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, wait_until


@pytest.fixture
def courier(tmp_path):
    def listens():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    [port] = free_ports(1, tmp_path)
    environment = os.environ | {"HOST": "127.0.0.1", "PORT": str(port), "DATABASE": str(tmp_path / "courier.db")}
    with subprocess.Popen(["node", ROOT / "examples/shop/courier.mjs"], env=environment) as process:
        try:
            wait_until(listens, "the courier listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


async def test_only_the_parcels_of_committed_runs_remain(courier, tmp_path):
    coordinator = Coordinator(data=tmp_path / "cluster", service="shop")
    book = coordinator.http_action("book", f"{courier}/book", cancel=f"{courier}/cancel")

    @coordinator.saga("deliver", version=1)
    async def deliver(saga, parcels):
        return [await book({"pieces": pieces}) for pieces in parcels]

    async with coordinator, coordinator.run_sagas(), httpx.AsyncClient(base_url=courier, trust_env=False) as http:
        kept, undone = await deliver.start("kept", [1, 2]), await deliver.start("undone", [3, 5])
        assert [f"parcel {(await kept.status()).gid}"] * 2 == await kept.result(timeout=PATIENCE_S)
        with pytest.raises(RolledBack, match="at most 4 pieces"):
            await undone.result(timeout=PATIENCE_S)
        for run in kept, undone:
            await http.post("/book", params={"gid": (await run.status()).gid, "branch_id": "book.1"}, json={"pieces": 3})

        assert 3 == (await http.get("/taken")).json()
