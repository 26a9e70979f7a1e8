"""examples/tickets under gunicorn --preload and Celery's prefork pool: its README is true, and it survives killed processes."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from tests.support.databases import postgresql
from tests.support.documentation.examples import TICKET_SHOP
from tests.support.documentation.pages import page
from tests.support.documentation.programs import play
from tests.support.documentation.tours import Tour
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, TimedOut, wait_until

__all__ = ["postgresql"]

SEAT_COUNT = 10_000
BUYER_COUNT = 9
"""Four consecutive purchases use the same customer name, which tempts the shop to sell that customer a third ticket."""


class Shop:
    def __init__(self, data: Path, port: int) -> None:
        self.data, self.port = data, port
        self.http = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S, headers={"Connection": "close"})

    def status(self) -> dict[str, int] | None:
        with suppress(httpx.HTTPError):
            return self.http.get("/").raise_for_status().json()
        return None

    def buy(self, customer: str, card: str = "visa") -> httpx.Response:
        return self.http.post(f"/{customer}/buy", data={"card": card})

    def reserve(self, customer: str, **form: int) -> str:
        return wait_until(lambda: self.http.post(f"/{customer}/reserve", data=form).json().get("ticket"), "a seat is reserved")

    def pay(self, customer: str, ticket: str, card: str = "visa") -> str:
        """Returns the error, or else "paid"."""
        response = self.http.post(f"/{customer}/pay/{ticket}", data={"card": card}).json()
        if "pending" in response:
            raise TimedOut("the payment is still pending")
        return response.get("error", "paid")

    def pid(self, name: str) -> int:
        return int((self.data / f"{name}.pid").read_text())

    def kill_children(self, name: str) -> None:
        children = wait_until(lambda: Path(f"/proc/{self.pid(name)}/task/{self.pid(name)}/children").read_text().split(), "a child process")
        for child in children:
            with suppress(ProcessLookupError):  # A child that was killed earlier is listed until its parent reaps it.
                os.kill(int(child), signal.SIGKILL)

    def settled(self) -> dict[str, int] | None:
        """Returns the status once no sale is unfinished and all records agree."""
        status = self.status()
        if status is None or status["reserved"]:
            return None
        totals = {SEAT_COUNT - status["seats_left"], *(status[name] for name in ("sold", "charges", "receipts", "reported"))}
        return status if len(totals) == 1 else None


@contextmanager
def running_shop(folder: Path, **environment: str) -> Iterator[Shop]:
    [port] = free_ports(1, folder)
    shop = Shop(folder / "shop", port)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    command = [ROOT / "examples/tickets/run", "--port", str(port), "--data", shop.data]
    with subprocess.Popen(command, env=inherited | {"VIRTUAL_ENV": sys.prefix} | environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(shop.status, "the shop responds")
            yield shop
        finally:
            print("last status:", shop.status())
            pids = [int(path.read_text()) for path in shop.data.glob("*.pid")]
            process.send_signal(signal.SIGINT)
            output = process.communicate(timeout=2 * PATIENCE_S)[0]
            for log in shop.data.glob("*.log"):
                print(f"--- {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
    assert (0, "Stopped.") == (process.returncode, output.splitlines()[-1])
    assert [] == [pid for pid in pids if Path(f"/proc/{pid}").exists()]


def test_the_readme_is_true_and_the_limits_and_reservations_hold_across_processes(tmp_path: Path) -> None:
    with running_shop(tmp_path) as shop:
        play(Tour(tmp_path), page(TICKET_SHOP).replace(":8000", f":{shop.port}"))

        with ThreadPoolExecutor(12) as pool:
            statuses = Counter(response.status_code for response in pool.map(shop.buy, ["grace"] * 12))

        assert {201: 2, 409: 3, 429: 7} == statuses
        assert 3 == wait_until(shop.settled, "the records agree")["sold"]
        kept = shop.reserve("bob")
        os.kill(shop.pid("worker"), signal.SIGKILL)  # A reservation needs no worker.
        expiring = shop.reserve("eve", seconds=5)

    with running_shop(tmp_path) as shop:
        assert 409 == shop.buy("alan", "declined").status_code
        wait_until(lambda: 1 == wait_until(shop.status)["reserved"], "one reservation expires")
        assert ["the card was declined", "paid"] == [shop.pay("bob", kept, card) for card in ("declined", "visa")]
        assert "refunded" in shop.pay("bob", kept) and "refunded" in shop.pay("eve", expiring)
        assert 4 == wait_until(shop.settled, "the records agree after a restart")["sold"]


INTERRUPTED_SUPERVISOR = """
import signal, sys, supervisor
from contextlib import suppress
from pathlib import Path
from quorate.cluster.local import LocalCluster

def interrupted(*arguments, step=getattr(supervisor, sys.argv[1])):
    result = step(*arguments)
    signal.raise_signal(signal.SIGINT)
    return result

signal.signal(signal.SIGINT, signal.default_int_handler)
setattr(supervisor, sys.argv[1], interrupted)
supervisor.commands = lambda data, port: {name: ["sleep", "600"] for name in ("web", "worker")}
supervisor.time.sleep = lambda seconds: signal.raise_signal(signal.SIGINT)
LocalCluster.start = lambda self: ()
with suppress(KeyboardInterrupt):
    supervisor.supervise(LocalCluster.create(Path(sys.argv[2], "cluster")), Path(sys.argv[2]), 0)
"""


@pytest.mark.parametrize("step", ["start", "stop"])
def test_ctrl_c_while_the_supervisor_starts_or_stops_a_process_leaves_none_running(step: str, tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", INTERRUPTED_SUPERVISOR, step, tmp_path], cwd=ROOT / "examples/tickets", check=True)

    pids = [int(path.read_text()) for path in tmp_path.glob("*.pid")]
    running = [pid for pid in pids if Path(f"/proc/{pid}").exists()]
    for pid in running:
        os.kill(pid, signal.SIGKILL)
    assert (2, []) == (len(pids), running)


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request: pytest.FixtureRequest) -> dict[str, str]:
    if request.param == "sqlite":
        return {}
    server = request.getfixturevalue("postgresql")
    url = httpx.URL(server.url(asyncio.run(server.new_database()), "psycopg"))
    return {"PGHOST": url.host, "PGPORT": str(url.port), "PGUSER": url.username, "PGPASSWORD": url.password, "PGDATABASE": url.path[1:]}


@pytest.mark.exhaustive(keep=1)
def test_the_records_agree_after_workers_and_the_leader_are_killed(database: dict[str, str], tmp_path: Path) -> None:
    sold: list[tuple[str, str]] = []
    customers, interrupted, numbers, is_finished = set(), [], count(), threading.Event()

    def keep_buying(shop: Shop) -> None:
        while not is_finished.is_set():
            number = next(numbers)
            customers.add(customer := f"c{number // 4}")
            try:
                response = shop.buy(customer, "declined" if number % 7 == 0 else "visa")
            except httpx.TransportError as error:
                interrupted.append(error)
                continue
            assert response.status_code in (201, 409, 503), response.text
            if response.status_code == 201:
                sold.append((customer, response.json()["ticket"]))

    def wait_for_more_sales(shop: Shop) -> None:
        before = len(sold)
        wait_until(lambda: len(sold) >= before + 20, "the shop sells tickets")
        receipts = wait_until(shop.status)["receipts"]
        wait_until(lambda: wait_until(shop.status)["receipts"] > receipts, "Celery writes receipts")

    with running_shop(tmp_path, **database) as shop, ThreadPoolExecutor(BUYER_COUNT) as pool:
        cluster = LocalCluster.open(shop.data / "cluster")
        faults = [
            lambda: shop.kill_children("web"),
            lambda: shop.kill_children("celery"),
            lambda: cluster.kill(cluster.wait_leader()),
            lambda: os.kill(shop.pid("worker"), signal.SIGKILL),
        ]
        buyers = [pool.submit(keep_buying, shop) for _ in range(BUYER_COUNT)]
        try:
            for fault in faults * 2:
                wait_for_more_sales(shop)
                fault()
            wait_for_more_sales(shop)
        finally:
            is_finished.set()
        for buyer in buyers:
            buyer.result()

        status = wait_until(shop.settled, "the records agree", patience_s=2 * PATIENCE_S)
        owned = {customer: shop.http.get(f"/{customer}/tickets").json()["tickets"] for customer in customers}

    assert interrupted, "no request was in progress when its worker was killed"
    assert [] == [sale for sale in sold if sale[1] not in owned[sale[0]]]
    assert (2, status["sold"]) == (max(map(len, owned.values())), sum(map(len, owned.values())))
