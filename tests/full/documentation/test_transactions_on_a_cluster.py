"""The transaction examples of the manual that need a cluster print what their pages show."""

import asyncio
import re
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from contextvars import Context
from pathlib import Path

import pytest
from sqlalchemy import text

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from quorate.transactions import Coordinator
from tests.full.transactions.web_service import WebService
from tests.support.cluster.processes import running_cluster
from tests.support.databases import PostgreSQL, Server, mariadb, postgresql, running
from tests.support.documentation.examples import COMMAND_LINE, ON_A_CLUSTER, SERVICES, TCC, XA
from tests.support.documentation.pages import blocks, page, rows
from tests.support.documentation.programs import play
from tests.support.documentation.tours import Tour, steps
from tests.support.waiting import wait_until

__all__ = ["mariadb", "postgresql"]

SERVICE = "warehouse.py"
"""This program runs in the background while the others run."""
FIXED_PORT = "8080"
ACCOUNT = "CREATE TABLE account (id INT PRIMARY KEY, balance INT NOT NULL CHECK (balance >= 0))", "INSERT INTO account VALUES (1, 1000)"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", settings={"groups": {"orders": {}}}) as cluster:
        yield cluster


@pytest.fixture
def tour(cluster: LocalCluster, tmp_path: Path) -> Tour:
    tour = Tour(tmp_path)
    tour.environment["QUORATE_ENDPOINTS"] = cluster.endpoints
    return tour


async def new_account(server: Server, driver: str) -> str:
    database = await server.new_database()
    await server.execute(*ACCOUNT, database=database)
    return server.url(database, driver)


@pytest.mark.parametrize("name", ON_A_CLUSTER)
def test_a_program_on_a_cluster_prints_what_the_page_shows(name: str, tour: Tour, postgresql: Server, mariadb: Server) -> None:
    tour.environment["BANK"] = asyncio.run(new_account(postgresql, "psycopg"))
    tour.environment["SHOP"] = asyncio.run(new_account(mariadb, "asyncmy"))

    play(tour, page(name))


@pytest.fixture
async def empty_databases(tour: Tour, postgresql: Server, mariadb: Server) -> None:
    """Sets the variables that the XA guide exports, with the drivers that it names."""
    for variable, kind, driver in re.findall(r"export (\w+)=(\w+)\+(\w+):", page(XA)):
        server = {"postgresql": postgresql, "mariadb": mariadb}[kind]
        tour.environment[variable] = server.url(await server.new_database(), driver)


@pytest.mark.parametrize("name", [XA, TCC])
@pytest.mark.usefixtures("empty_databases")
def test_a_guide_commits_and_rolls_back_twice_from_its_text_alone(name: str, tour: Tour) -> None:
    play(tour, page(name))
    play(tour, page(name))

    outcomes = {tuple(re.findall(r"^(committed|rolled back):", step.output, re.MULTILINE)) for step in steps(page(name)) if step.output}
    assert {("committed", "rolled back")} == outcomes


@pytest.mark.usefixtures("empty_databases")
async def test_the_examples_of_the_command_line_guide_commit(tour: Tour) -> None:
    [port] = free_ports(1, tour.folder)
    examples = [block.body.replace("localhost:8080", f"127.0.0.1:{port}") for block in blocks(page(COMMAND_LINE), "sh")]
    play(tour, page(XA))

    async with WebService().listen(port):
        printed = [await asyncio.to_thread(tour.run, example) for example in examples]

    assert {"committed"} == {each.split()[-1] for each in printed}


@pytest.mark.parametrize("name", SERVICES)
def test_a_service_takes_part_as_the_page_shows(tour: Tour, name: str) -> None:
    [port] = free_ports(1, tour.folder)
    text = page(name).replace(FIXED_PORT, str(port))
    program = next(step.program for step in steps(text) if step.command == SERVICE)

    def listens() -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([sys.executable, "-c", program], cwd=tour.folder, env=tour.environment, stdout=subprocess.DEVNULL) as service:
        try:
            wait_until(listens, "the service answers")
            play(tour, text)
        finally:
            service.terminate()


class Unprepared(PostgreSQL):
    """A server with PostgreSQL's default, which disables prepared transactions."""

    prepared_count_max = 0


class Mistakes:
    """The mistakes in the page's table, named by the first words of their rows."""

    def __init__(self, folder: Path, server: Server, database: str) -> None:
        self._folder = folder
        self._server = server
        self._database = database

    @asynccontextmanager
    async def coordinator(self, url: str = "", user: str | None = None) -> AsyncIterator[Coordinator]:
        tx = Coordinator(data=self._folder, service="shop")
        self.bank = tx.database("bank", url or self._server.url(self._database, "asyncpg", user), mode="xa")
        self.book = tx.action(book)
        async with tx:
            yield tx

    async def prepared_transactions_are_disabled(self) -> None:
        with running(Unprepared, "") as server:
            async with self.coordinator(server.url("postgres", "asyncpg")):
                pass

    async def the_user_lacks_privileges(self) -> None:
        await self._server.execute(f"CREATE USER {self._database}_app")
        async with self.coordinator(user=f"{self._database}_app"):
            pass

    async def the_database_is_unreachable(self) -> None:
        [port] = free_ports(1, self._folder)
        async with self.coordinator(f"postgresql://app@127.0.0.1:{port}/bank") as tx, tx.begin(), self.bank.session():
            pass

    async def an_argument_is_not_serializable(self) -> None:
        async with self.coordinator() as tx, tx.begin():
            await self.book(object())

    async def the_deadline_passes(self) -> None:
        async with self.coordinator() as tx, tx.begin(timeout=0.05):
            await asyncio.Event().wait()

    async def two_branches_lock_the_same_row(self) -> None:
        update = text("UPDATE account SET balance = balance + 1")
        async with self.coordinator() as tx, tx.begin():

            async def other() -> None:
                async with tx.begin(timeout=0.3), self.bank.session() as session:
                    await session.execute(update)

            async with self.bank.session() as session:
                await session.execute(update)
            await asyncio.get_running_loop().create_task(other(), context=Context())  # otherwise it would join the transaction here

    async def the_quorate_transaction_header_names_an_unknown_transaction(self) -> None:
        async with self.coordinator() as tx, tx.join("0" * 32):
            await self.book("12A")


async def book(seat: str) -> None: ...


async def test_mistakes_produce_the_documented_errors(tmp_path: Path, postgresql: Server) -> None:
    section = page("docs/guides/transactions/overview.md").partition("## Common mistakes")[2]
    listed = {cells[0]: (cells[1].strip("`"), cells[2].strip("`")) for cells in rows(section) if cells[1].startswith("`")}
    database = await postgresql.new_database()
    await postgresql.execute(*ACCOUNT, database=database)

    assert listed
    for words, (name, output) in listed.items():
        mistake = getattr(Mistakes(tmp_path / "log", postgresql, database), re.sub(r"\W+", "_", words.lower()))
        with pytest.raises(Exception, match=".*".join(map(re.escape, output.split("...")))) as met:
            await mistake()
        assert name == type(met.value).__name__, words
