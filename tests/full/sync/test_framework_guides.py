"""The applications of the Flask and FastAPI guides run as their pages say. Each shares transactions with a service of the other kind."""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import httpx
import pytest

from quorate.sync import Lock, Registration, connect
from tests.support.cluster.processes import running_cluster
from tests.support.databases import Server, as_administrator, mariadb, postgresql
from tests.support.documentation.examples import FASTAPI, FLASK
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour, steps
from tests.support.paths import ROOT
from tests.support.ports import reserved_port
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["mariadb", "postgresql"]

FIXED_PORT = "8000"
WAREHOUSES = {
    FLASK: f"uvicorn --workers 2 --port {FIXED_PORT} --factory tests.full.sync.warehouse:asgi",
    FASTAPI: f"gunicorn --preload --workers 2 --bind 127.0.0.1:{FIXED_PORT} 'tests.full.sync.warehouse:wsgi()'",
}
STOCK = 100


@pytest.fixture(params=[FLASK, FASTAPI])
def guide(request) -> str:
    return request.param


@pytest.fixture
def database(postgresql: Server) -> str:
    return asyncio.run(postgresql.new_database())


@pytest.fixture
def tour(guide: str, tmp_path, postgresql: Server, database: str) -> Tour:
    """Returns a folder with the files of the guide."""
    tour = Tour(tmp_path)
    tour.environment |= {"SHOP": postgresql.url(database, "psycopg"), "HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    for step in steps(page(guide)):
        with (tmp_path / step.command).open("a") as file:
            file.write(step.program)
    return tour


@contextmanager
def server(tour: Tour, command: str, name: str) -> Iterator[httpx.Client]:
    """Runs a server's command on a free port. Yields a client that opens a new connection for each request."""
    port, log = reserved_port(), tour.folder / f"{name}.log"
    arguments = ["bash", "-c", "exec " + command.replace(FIXED_PORT, str(port))]
    with (
        log.open("w") as output,
        subprocess.Popen(arguments, cwd=tour.folder, env=tour.environment, stdout=output, stderr=output, process_group=0) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", headers={"Connection": "close"}, timeout=PATIENCE_S, trust_env=False) as http,
    ):

        def responds() -> bool:
            assert process.poll() is None, f"{name} has exited"
            with suppress(httpx.TransportError):
                return 404 == http.get("/").status_code
            return False

        try:
            wait_until(responds, f"{name} responds")
            yield http
            process.terminate()
            process.wait(PATIENCE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text()[-4000:])


def test_the_application_works_in_several_workers(guide: str, tour: Tour, postgresql: Server, mariadb: Server, database: str) -> None:
    stock = asyncio.run(mariadb.new_database())
    asyncio.run(mariadb.execute("CREATE TABLE stock (pieces int)", f"INSERT INTO stock VALUES ({STOCK})", database=stock))
    [deployment] = blocks(page(guide), "sh")
    create_tables, serve = deployment.body.splitlines()

    def counts() -> tuple[int, int]:
        """Returns the number of shipments and of pieces taken. The locking read waits for the warehouse's unfinished branches."""
        [(shipped,)] = asyncio.run(as_administrator(postgresql, "SELECT count(*) FROM shipments", database=database))
        [(pieces,)] = asyncio.run(as_administrator(mariadb, "SELECT pieces FROM stock FOR UPDATE", database=stock))
        return shipped, STOCK - pieces

    with running_cluster(tour.folder / "cluster") as cluster, connect(cluster.endpoints) as client:
        tour.environment |= {"QUORATE_ENDPOINTS": cluster.endpoints, "WAREHOUSE": mariadb.url(stock, "asyncmy")}
        tour.run(create_tables, codes=[0])
        with (
            server(tour, WAREHOUSES[guide], "warehouse") as warehouse,
            Registration("warehouse", address=warehouse.base_url.netloc.decode(), on=client),
            server(tour, serve, "shop") as shop,
            ThreadPoolExecutor(4) as threads,
        ):

            def post(*paths: str) -> list[int]:
                return [response.status_code for response in threads.map(shop.post, paths)]

            with Lock("report/sales", on=client):
                assert [409] == post("/reports/sales")
            assert [200] == post("/reports/sales")

            assert [201] * 8 == post(*(f"/orders/{id}" for id in range(8)))
            log = tour.folder / "shop.log"
            wait_until(lambda: all(f"{{'id': {id}}}" in log.read_text() for id in range(8)), "the orders are published")

            assert [201] * 8 == post(*(f"/orders/{id}/shipment" for id in range(8)))
            assert (8, 8) == counts()
            assert [500] * 8 == post(*(f"/orders/{id}/shipment" for id in range(4, 12))), "the orders are shipped already, or unknown"
            assert (8, 8) == counts()

            wait_until(lambda: 429 in {shop.get("/").status_code for _ in range(20)}, "the rate limit applies")


def test_the_test_of_the_guide_passes(tour: Tour) -> None:
    assert "1 passed" in tour.run("python -m pytest -q --basetemp=temporary test_shop.py", codes=[0])
