"""`manage.py quorate_worker` publishes messages and finishes the transactions of dead processes, on a real cluster."""

import asyncio
import signal
from collections.abc import Iterator

import pytest
from sqlalchemy import text

from quorate.cluster.local import LocalCluster
from quorate.transactions import Coordinator
from tests.support.cluster.processes import running_cluster
from tests.support.databases import mariadb, postgresql
from tests.support.django.project import Project, only, project
from tests.support.ports import reserved_address
from tests.support.waiting import PATIENCE_S, until, wait_until

__all__ = ["mariadb", "postgresql", "project"]


@pytest.fixture
def cluster(project: Project) -> Iterator[LocalCluster]:
    with running_cluster(project.folder / "cluster", nodes=1) as running:
        project.quorate["ENDPOINTS"] = running.endpoints
        project.manage("migrate")
        yield running


def entries(project: Project) -> list[str]:
    return [text for (text,) in project.sql("SELECT text FROM shop_entry ORDER BY id")]


def expect(project: Project, *expected: str) -> None:
    wait_until(lambda: len(entries(project)) >= len(expected), f"the entries are {expected}")
    assert list(expected) == entries(project)


@pytest.mark.exhaustive(keep=1)
def test_the_worker_compensates_a_process_that_was_killed_in_an_action(project: Project, cluster: LocalCluster) -> None:
    program = """
        hooks["try"] = die
        with coordinator.begin(timeout=2):
            debit("a")
            book("b")
            reserve("c")
    """
    project.python(program, code=-signal.SIGKILL)
    with project.worker():
        expect(project, "debit a", "book b", "unbook b", "credit a")


@pytest.mark.exhaustive(keep=1)
def test_the_worker_confirms_for_a_process_that_was_killed_in_its_confirm_handler(project: Project, cluster: LocalCluster) -> None:
    project.python('hooks["confirm"] = die\nwith coordinator.begin():\n    reserve("a")', code=-signal.SIGKILL)
    with project.worker():
        expect(project, "try a", "confirm a")


@only("postgresql")
def test_a_sqlalchemy_process_finishes_the_branches_and_relays_the_messages_of_django(project: Project, cluster: LocalCluster) -> None:
    project.quorate["SERVICE"] = "shop"
    project.python('outbox.send("orders", 7)\nwith coordinator.begin(timeout=2):\n    reserve("a")\n    die()', code=-signal.SIGKILL)
    coordinator, published = Coordinator(cluster.endpoints, service="shop"), []
    shop = coordinator.database("shop", project.async_url, mode="local")
    shop.outbox(lambda topic, message: published.append((topic, message.body)))

    @shop.action
    async def reserve(session, name: str) -> None: ...

    @reserve.confirm
    async def confirm(session, name: str) -> None: ...

    @reserve.cancel
    async def cancel(session, name: str) -> None:
        await session.execute(text("INSERT INTO shop_entry (text) VALUES (:text)"), {"text": f"sqlalchemy cancel {name}"})

    async def finish() -> None:
        async with coordinator:
            await until(lambda: len(published) > 0 and len(entries(project)) == 2, blocking=True)

    asyncio.run(finish())

    assert (["try a", "sqlalchemy cancel a"], [("orders", 7)]) == (entries(project), published)


@only("postgresql")
def test_the_worker_finishes_the_branches_and_relays_the_messages_of_sqlalchemy(project: Project, cluster: LocalCluster) -> None:
    project.quorate["SERVICE"] = "shop"
    program = f"""
        from sqlalchemy import text
        from quorate.sync.transactions import Coordinator
        other = Coordinator({cluster.endpoints!r}, service="shop")
        shop = other.database("shop", {project.url!r}, mode="local")
        messages = shop.outbox()

        @shop.action
        def reserve(session, name):
            session.execute(text("SELECT 1"))

        reserve.cancel(lambda session, name: None)
        with other.begin(), shop.session() as session:
            messages.send(session, "orders", 7)
        with other.begin(timeout=2):
            reserve("a")
            die()
    """
    project.python(program, code=-signal.SIGKILL)
    with project.worker():
        wait_until(lambda: ["cancel a", "orders 7"] == sorted(entries(project)), "the branch is cancelled and the message is published")


@only("postgresql")
def test_a_forked_child_has_its_own_client_and_coordinator(project: Project, cluster: LocalCluster) -> None:
    program = """
        import threading
        from quorate.sync import Busy
        assert 1 == threading.active_count() and connection.connection is None
        with coordinator.begin():
            reserve("parent")
        connection.close()
        with import_time_lock:
            if (child := os.fork()) == 0:
                try:
                    with coordinator.begin():
                        reserve("child")
                    import_time_lock.__enter__()
                except Busy:
                    os._exit(0)
                finally:
                    os._exit(1)
            assert 0 == os.waitpid(child, 0)[1]
        with coordinator.begin():
            debit("parent")
    """
    project.python(program)

    assert ["try parent", "confirm parent", "try child", "confirm child", "debit parent"] == entries(project)


@only("postgresql")
def test_tests_use_a_real_cluster_only_if_it_is_set_for_them(project: Project, cluster: LocalCluster) -> None:
    (project.folder / "trial.py").write_text(
        "from shop.everything import *\nfrom django.test import TransactionTestCase\n"
        "class Trial(TransactionTestCase):\n    def test(self):\n"
        "        with import_time_lock, coordinator.begin():\n            reserve('a')\n        client.put('tested', '1')\n"
    )
    look = "print(client.get('tested') is not None)"
    project.manage("test", "trial")
    assert "False\n" == project.python(look)

    project.quorate["TEST"] = {"ENDPOINTS": cluster.endpoints}
    project.manage("test", "trial")  # Quorate's own connections must not keep the worker from dropping the database.

    assert ("True\n", []) == (project.python(look), project.sql("SELECT * FROM quorate_coordinator"))


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_messages_flow_while_the_cluster_is_down_and_a_signal_stops_the_worker(project: Project, number: signal.Signals) -> None:
    project.quorate["ENDPOINTS"] = reserved_address()
    project.manage("migrate")
    with project.worker() as worker:
        project.python("outbox.send('orders', 7)")
        expect(project, "orders 7")
        worker.send_signal(number)

        assert 0 == worker.wait(PATIENCE_S)
    output = (project.folder / "worker.log").read_text()
    assert "Outboxes: default. Actions: announce, book, hold, shop.debit, shop.reserve." in output
    assert output.endswith("The worker has stopped.\n") and "Traceback" not in output
    assert [] == project.sql("SELECT * FROM quorate_outbox")


@only("postgresql")
def test_a_commit_notifies_the_relays_of_other_processes_once(project: Project) -> None:
    project.manage("migrate")
    with project.engine.execution_options(isolation_level="AUTOCOMMIT").connect() as listener:
        listener.exec_driver_sql("LISTEN quorate_outbox")
        channels = []
        listener.connection.driver_connection.add_notify_handler(lambda notification: channels.append(notification.channel))
        project.python("with transaction.atomic():\n    outbox.send('orders', 1)\n    outbox.send('orders', 2)")
        wait_until(lambda: listener.exec_driver_sql("SELECT 1") and channels, "a notification arrives")

    assert ["quorate_outbox"] == channels


@only("sqlite")
def test_an_asynchronous_publisher_works(project: Project) -> None:
    project.quorate["OUTBOX"] = {"PUBLISHER": "shop.publishing.record_later"}
    project.manage("migrate")
    project.python("outbox.send('orders', 7)")
    with project.worker():
        expect(project, "later orders 7")


@only("sqlite")
def test_the_worker_explains_itself_and_why_it_cannot_start(project: Project) -> None:
    assert "Example:\n  python manage.py" in project.manage("quorate_worker", "--help")
    assert "CommandError: Quorate's tables are missing from database 'default'" in project.manage("quorate_worker", code=1)
    project.quorate["OUTBOXES"] = {}
    assert "HINT: Replace it with 'OUTBOX'." in project.manage("check", code=1)
