"""dtm's official SDK moves money through three nodes while the leader and the participant are killed, and the totals stay exact."""

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random

import requests
from dtmcli import msg, saga, tcc

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.records import GROUP
from tests.full.transactions import dtm_bank
from tests.support.cluster.processes import wait_complete
from tests.support.databases import as_administrator, mariadb
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["mariadb"]

KINDS = ("saga", "tcc", "msg")
AMOUNT = 5


@contextmanager
def bank(port: int, database_port: int) -> Iterator[None]:
    """Runs the participant, and kills it at the end of the block."""
    command = [sys.executable, "-m", dtm_bank.__name__, str(port), str(database_port)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: dtm_bank.is_listening(port), "the bank listens")
            yield
        finally:
            process.kill()


def transfer(kind: str, dtm: str, gid: str, url: str, target: str, database_port: int) -> None:
    debit, credit = {"account": "source", "amount": -AMOUNT}, {"account": target, "amount": AMOUNT}
    if kind == "saga":
        saga.Saga(dtm, gid).add(debit, url, url).add(credit, url, url).submit()
    elif kind == "tcc":
        requests.post(f"{dtm}/prepare", json={"gid": gid, "trans_type": kind, "timeout_to_fail": 5}, timeout=PATIENCE_S)
        tcc.tcc_global_transaction(dtm, gid, lambda transaction: [transaction.call_branch(each, url, url, url) for each in (debit, credit)])
    else:
        message = msg.Msg(dtm, gid).add(credit | {"account": "open"}, url)
        message.trans_base.timeout_to_fail = 5
        with dtm_bank.connect(database_port) as connection, connection.cursor() as cursor:
            local = debit | {"account": target.replace("open", "source")}
            message.do_and_submit_db(url, cursor, lambda cursor: dtm_bank.book(cursor, gid, "action", **local))


def administer(cluster: LocalCluster, work):
    async def run():
        async with connect(cluster.endpoints, group=GROUP, timeout=PATIENCE_S) as client:
            return await work(client)

    return asyncio.run(run())


def test_every_transfer_is_atomic_while_leaders_and_the_participant_are_killed(tmp_path: Path, mariadb, monkeypatch) -> None:
    monkeypatch.setenv("no_proxy", "*")
    asyncio.run(as_administrator(mariadb, *dtm_bank.SCHEMA))
    [port], gids, acknowledged, stopping = free_ports(1, tmp_path), [], Counter(), threading.Event()
    url = f"http://127.0.0.1:{port}/bank"

    def call(kind: str, urls: list[str]) -> None:
        rng = Random(kind)
        for number in count():
            if stopping.wait(0.02):
                return
            gids.append(gid := f"{kind}-{number}")
            with suppress(Exception):  # The SDK raises plain exceptions, and does not retry.
                transfer(kind, rng.choice(urls), gid, url, rng.choice(("open", "open", "closed")), mariadb.port)
                acknowledged[kind] += 1

    def wait_for_more() -> None:
        before = acknowledged.copy()
        wait_until(lambda: all(acknowledged[kind] >= before[kind] + 10 for kind in KINDS), "further transfers of each kind")

    with LocalCluster.create(tmp_path / "cluster") as cluster, ThreadPoolExecutor() as pool:
        cluster.enable_dtm()
        cluster.start()
        wait_complete(cluster)
        administer(cluster, lambda client: Administration(client).allow("bank", url, timeout=PATIENCE_S))
        callers = [pool.submit(call, kind, cluster.dtm_urls) for kind in KINDS]
        try:
            for _ in range(3):
                with bank(port, mariadb.port):
                    wait_for_more()
                    cluster.kill(leader := administer(cluster, lambda client: client.status()).node)
                    wait_for_more()
                cluster.start(leader)
                wait_complete(cluster)
        finally:
            stopping.set()
        with bank(port, mariadb.port):
            for caller in callers:
                caller.result()
            wait_until(
                lambda: not administer(cluster, lambda client: Administration(client).status(limit=1, timeout=PATIENCE_S)).total,
                "all transactions have ended",
                patience_s=3 * PATIENCE_S,
            )
        found = {gid: requests.get(f"{cluster.dtm_urls[0]}/query", {"gid": gid}, timeout=PATIENCE_S).json()["transaction"] for gid in gids}

    statuses = {gid: transaction["status"] for gid, transaction in found.items() if transaction}
    sums = "SELECT gid, account, SUM(amount), SUM(held) FROM dtm_barrier.entries GROUP BY gid, account HAVING SUM(amount) OR SUM(held)"
    succeeded = [gid for gid, status in statuses.items() if status == "succeed"]
    expected = {(gid, account, amount, 0) for gid in succeeded for account, amount in (("source", -AMOUNT), ("open", AMOUNT))}
    assert expected == set(asyncio.run(as_administrator(mariadb, sums)))
    assert {(kind, status) for kind in KINDS for status in ("succeed", "failed")} == {
        (gid.split("-")[0], statuses[gid]) for gid in statuses
    }
