"""The dashboard of a real node: while others die, while locks and transactions are in use, and beside nodes of the latest release."""

import asyncio
import re
from html import unescape
from pathlib import Path

from quorate import Lock, connect
from quorate.cluster.local import LocalCluster
from quorate.primitives.backends.keys.backend import backend_of
from quorate.primitives.coordination.lock_status import list_wait_queues
from quorate.testkit.chaos.faults.links import ProxyClient
from quorate.transactions import Coordinator
from tests.support.cluster.pages import fetch
from tests.support.cluster.processes import running_cluster, wait_complete
from tests.support.older_release import install_older_release
from tests.support.waiting import until


async def line_about(cluster: LocalCluster, subject: str, beginning: str) -> str:
    """Waits until the line of this subject on the page of n1 has the given beginning."""
    line = ""

    def is_there() -> bool:
        nonlocal line
        found = re.search(rf"<dt>{subject}</dt>\s*<dd>(?:<a [^>]*>)?([^<]*)", fetch(cluster, "n1"))
        line = unescape(found[1]) if found else ""
        return line.startswith(beginning)

    await until(is_there, f"the page says {subject}: {beginning}", blocking=True)
    return line


async def test_the_page_shows_how_many_more_nodes_may_fail(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster") as cluster:

        def page() -> str:
            return fetch(cluster, "n1")

        await until(lambda: "<b>1</b> more can fail" in page(), "one more can fail", blocking=True)
        cluster.kill("n2")
        await until(lambda: "<b>0</b> more can fail" in page(), "no more can fail", blocking=True)
        none_spare = 'quorate_spare_voters{group="default"} 0.0'
        await until(lambda: none_spare in fetch(cluster, cluster.wait_leader(), "/metrics"), "so in its metrics", blocking=True)
        cluster.kill("n3")
        await until(lambda: "cannot write" in page(), "the cluster cannot write", blocking=True)


async def test_the_page_shows_a_lock_with_its_waiter_and_an_unfinished_transaction(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        async with connect(cluster.endpoints, timeout=60) as client, Coordinator(client) as tx:

            async def wait_for_the_lock() -> None:
                async with Lock("invoice/42", on=client, ttl=300):
                    pass

            async with (
                asyncio.TaskGroup() as tasks,
                Lock("a lock without waiters", on=client, ttl=300),
                Lock("invoice/42", on=client, ttl=300),
            ):
                tasks.create_task(wait_for_the_lock())
                async with tx.begin(timeout=300) as transaction:
                    await transaction._registrar.announce()
                    locks = await line_about(cluster, "Locks", "2 held, ")
                    transactions = await line_about(cluster, "Transactions", "1 unfinished")
                [_, invoice], _ = await list_wait_queues(backend_of(client))
            await line_about(cluster, "Locks", "none held")
            await line_about(cluster, "Transactions", "none unfinished")

    assert f"2 held, 1 waiting; the most contended is invoice/42, held by {invoice.holders[0].who}" == locks
    assert re.fullmatch(r"1 unfinished, the oldest began \d[\d.]* (ms|s|min) ago", transactions), transactions


async def test_nodes_of_this_release_and_of_the_previous_one_show_each_other(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.start("n2", "n3", environment=install_older_release(tmp_path / "release"))
        cluster.start("n1")
        wait_complete(cluster)
        async with connect(cluster.endpoints, timeout=60) as client:
            await client.put("greeting", "hello")

        await until(lambda: all("<b>1</b> more can fail" in fetch(cluster, name) for name in cluster.names), "all are shown", blocking=True)
        await until(lambda: "hello" in fetch(cluster, "n1", "/dashboard/keys"), "the key is listed", blocking=True)


async def test_the_page_of_an_isolated_node_names_the_fault_and_still_shows_all_nodes(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", proxied=True) as cluster:
        cluster.start("n3", environment=install_older_release(tmp_path / "release"))
        cluster.start("n1", "n2")
        wait_complete(cluster)
        async with ProxyClient(cluster.record.proxy.control) as proxy:
            await proxy.put("alone", {"shape": {"kind": "isolate", "node": "n1"}}, ttl_s=600, seed=0)

        def is_shown() -> bool:
            page = fetch(cluster, "n1")
            return 1 == page.count("Fault alone: cut on the links between n1 and the other nodes") and "is not responding" not in page

        await until(is_shown, "the fault is named once", blocking=True)
        await until(lambda: "<b>0</b> more can fail" in fetch(cluster, "n1"), "the isolated node does not count", blocking=True)
