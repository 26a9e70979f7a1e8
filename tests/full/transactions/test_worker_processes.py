"""One service in several worker processes of uvicorn and gunicorn, as docs/guides/transactions/across-services.md describes it."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from quorate.transactions import Coordinator
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server, as_administrator, mariadb, postgresql
from tests.support.waiting import PATIENCE_S, until

__all__ = ["mariadb", "postgresql"]

ROOT = Path(__file__).parents[3]
WORKER_COUNT = 3
GUNICORN = f"gunicorn -w {WORKER_COUNT} -k uvicorn_worker.UvicornWorker -b 127.0.0.1:{{port}}"
COMMANDS = {
    "uvicorn": f"uvicorn --workers {WORKER_COUNT} --port {{port}}",
    "gunicorn": GUNICORN,
    "gunicorn --preload": f"{GUNICORN} --preload",
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster") as cluster:
        yield cluster


@asynccontextmanager
async def service(command: str, folder: Path, **variables: str) -> AsyncIterator[httpx.AsyncClient]:
    """Yields a client that opens a new connection for each request. The service's output goes to `folder`/output."""
    [port] = free_ports(1, folder)
    arguments = [sys.executable, "-m", *COMMANDS[command].format(port=port).split(), "tests.full.transactions.multiprocess_service:app"]
    environment = os.environ | variables | {"PYTHONPATH": str(ROOT), "HOME": str(folder)}
    with (folder / "output").open("w") as output:
        process = await asyncio.create_subprocess_exec(*arguments, cwd=folder, env=environment, stdout=output, stderr=subprocess.STDOUT)
    try:
        async with httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", headers={"Connection": "close"}, timeout=PATIENCE_S, trust_env=False
        ) as client:
            yield client
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
        print((folder / "output").read_text()[-6000:])


async def new_shop(server: Server) -> tuple[str, str]:
    """Returns the name and the URL of a database without Quorate's tables, which all workers then create at the same time."""
    name = await server.new_database()
    await server.execute("CREATE TABLE orders (id int PRIMARY KEY)", "CREATE TABLE published (place serial, id int)", database=name)
    return name, server.url(name, server.drivers[0])


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize(
    ("command", "kind", "mode"),
    [
        ("uvicorn", "postgresql", "xa"),
        ("gunicorn", "mariadb", "xa"),
        ("gunicorn", "postgresql", "at"),
        ("gunicorn --preload", "postgresql", "xa"),
        ("gunicorn --preload", "mariadb", "at"),
    ],
)
async def test_workers_share_a_cluster_and_an_outbox_and_finish_the_branches_of_one_that_dies(
    command: str, kind: str, mode: str, cluster: LocalCluster, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    server: Server = request.getfixturevalue(kind)
    name, url = await new_shop(server)
    variables = {"ENDPOINTS": cluster.endpoints, "SHOP": url, "MODE": mode, "USES_ENGINE_AT_IMPORT": "1" * ("--preload" in command)}

    async def has_ids(select: str, ids: list[int]) -> bool:
        return ids == [id for (id,) in await as_administrator(server, select, database=name)]

    def output() -> str:
        return (tmp_path / "output").read_text()

    async with service(command, tmp_path, **variables) as client, Coordinator(cluster.endpoints) as tx:
        await until(lambda: output().count("startup complete") >= WORKER_COUNT or "startup failed" in output(), "the workers start")
        assert "startup failed" not in output()
        for id in range(30):
            (await client.post(f"/orders/{id}")).raise_for_status()
        if mode == "xa":
            await until(lambda: has_ids("SELECT id FROM published ORDER BY place", list(range(30))), "all are published once, in order")

        client.event_hooks = tx.httpx
        for id, commits in (30, True), (31, False):
            with suppress(LookupError):
                async with tx.begin(timeout=PATIENCE_S) as deal:
                    os.kill((await client.post(f"/orders/{id}")).json(), signal.SIGKILL)
                    if not commits:
                        raise LookupError

            async def is_finished(deal=deal) -> bool:
                return await deal._life.log.show(deal.gid) is None

            await until(is_finished, "another worker finishes the branch")
        assert await has_ids("SELECT id FROM orders ORDER BY id", list(range(31)))
        assert "Traceback" not in output()


async def test_workers_with_an_embedded_coordinator_are_advised_to_use_a_cluster(postgresql: Server, tmp_path: Path) -> None:
    _, url = await new_shop(postgresql)
    async with service("gunicorn", tmp_path, SHOP=url, MODE="xa"):
        await until(lambda: "startup failed" in (tmp_path / "output").read_text(), "a worker refuses to start")

    assert "Several worker processes need a cluster" in (tmp_path / "output").read_text()
