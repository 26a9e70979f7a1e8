"""Operating durable sagas on real nodes: their runbooks, access control and the upgrade."""

import asyncio
import json
import sys

import pytest

from quorate import BadRequest, connect
from quorate.cluster.dashboard.alarms import Runbook
from quorate.cluster.security.tls.credentials import Credentials
from quorate.errors import Forbidden
from quorate.transactions import RolledBack
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.coordinator.sagas.summary import ALARMING_RUN_COUNT
from tests.support.documentation.pages import page
from tests.support.documentation.runbooks import Operator, operator
from tests.support.older_release import RELEASE_0_4, install_older_release
from tests.support.transactions.operated_shop import Shop
from tests.support.waiting import PATIENCE_S

__all__ = ["operator"]
pytestmark = [pytest.mark.timeout(300)]

OLDER_CLIENT = """
import asyncio, os, quorate
from quorate.transactions import Coordinator

coordinator = Coordinator(os.environ["QUORATE_ENDPOINTS"], service="shop")

@coordinator.action
async def book(): pass

@book.cancel
async def unbook(): print("compensated")

async def main():
    assert quorate.__file__.startswith(os.environ["PYTHONPATH"])
    async with coordinator:
        async with coordinator.begin():
            await book()
        try:
            async with coordinator.begin():
                await book()
                raise KeyError
        except KeyError:
            pass

asyncio.run(main())
"""


async def run(operator: Operator, command: str, code: int = 0) -> str:
    return await asyncio.to_thread(operator.run, command, codes=[code])


@pytest.mark.runbook("Durable sagas do not finish")
async def test_runs_continue_after_a_faulty_release_and_a_removed_version(operator: Operator) -> None:
    cluster, title = await operator.create("zab"), "Durable sagas do not finish"
    await run(operator, f"quorate --group {GROUP} leader transfer n2 --timeout 30")  # The alarms are read from a follower.
    shop, newer = Shop(cluster.endpoints), Shop(cluster.endpoints, version=2)
    async with shop.coordinator, newer.coordinator, newer.coordinator.run_sagas():
        async with shop.coordinator.run_sagas():
            await shop.start("a", "stuck")
            await shop.start("b", "failing")
            await operator.alarm(Runbook.SAGAS, "1 stuck, 1 failing")
            assert "a faulty <release>" in await asyncio.to_thread(operator.follow, title)
            shop.is_fixed = True
            await asyncio.to_thread(operator.follow, title, 1)
            await asyncio.gather(shop.reaches("a"), shop.reaches("b"))

        await operator.alarm(Runbook.SAGAS, "no connected worker offers version 1 of shop/checkout, so 2 runs")
        versions = json.loads(await run(operator, "quorate sagas --json"))["sagas"]
        assert [(1, 2, 0), (2, 0, 1)] == [(each["version"], each["run_count"], each["worker_count"]) for each in versions]
        metrics = await run(operator, "curl -fsS " + " ".join(f"http://{cluster.http_address(name)}/metrics" for name in cluster.names))
        assert 'quorate_sagas_ownerless_runs{saga="shop/checkout",version="1"} 2.0' in metrics
        async with shop.coordinator.run_sagas():
            await operator.check_healthy(without=Runbook.SAGAS)


@pytest.mark.runbook("Durable sagas do not finish")
async def test_nearing_the_limit_raises_an_alarm_until_runs_are_cancelled(operator: Operator) -> None:
    shop = Shop((await operator.create("raft", 1)).endpoints)
    async with shop.coordinator:
        for start in range(0, ALARMING_RUN_COUNT, 200):
            await asyncio.gather(*(shop.checkout.start(str(start + offset), "", "") for offset in range(200)))
        await shop.checkout.start("last", "", "")
    await operator.alarm(Runbook.SAGAS, "starts are refused at 50,000")
    assert "40,001" in operator.follow("Durable sagas do not finish")
    await run(operator, "quorate sagas cancel shop/checkout/last")

    assert "refused" not in operator.alarms(Runbook.SAGAS)
    assert f"(quorate_sagas_runs)) > {ALARMING_RUN_COUNT}\n" in page("deploy/alerts.yaml")


@pytest.mark.runbook("Durable sagas after a restore")
async def test_restored_runs_wait_for_a_user_who_may_write_and_then_repeat_their_steps_with_the_same_keys(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, title = await operator.create("raft", 1, tls=True), "Durable sagas after a restore"
    for name, value in cluster.credentials.as_environment().items():
        monkeypatch.setenv(name, value)
    before, after = Shop(cluster.endpoints), Shop(cluster.endpoints)
    async with before.coordinator, before.coordinator.run_sagas():
        await before.start("a")
        await before.start("b")
        await run(operator, "quorate backup saved")
        for id in "ab":
            await before.checkout.get(id).signal("paid", 1)
            await before.checkout.get(id).result()
    cluster.kill()
    cluster.wipe("n1")
    assert "2 unfinished runs" in await run(operator, f"quorate restore saved --config {cluster.directory.config_path('n1')}")
    cluster.start()
    cluster.wait_ready()
    await check_permissions(operator, "shop/checkout/a")

    async with after.coordinator, after.coordinator.run_sagas():
        a, b = map(after.checkout.get, "ab")
        await operator.alarm(Runbook.SAGAS, "2 stuck")
        assert "restored from a backup" in await asyncio.to_thread(operator.follow, title)
        assert (await a.status()).deadline_ms is None
        await run(operator, "quorate sagas signal shop/checkout/a paid 1 && quorate sagas cancel shop/checkout/b")
        assert "retrying 1 run" == await asyncio.to_thread(operator.follow, title, 1)
        assert 1 == await a.result(timeout=PATIENCE_S)
        with pytest.raises(RolledBack):
            await b.result(timeout=PATIENCE_S)

    assert (before.shipped[:1], ["b"], []) == (after.shipped, after.released, after.recalled)
    await operator.check_healthy(without=Runbook.SAGAS)


async def check_permissions(operator: Operator, key: str) -> None:
    """A reader lists runs but cannot change or execute them, and the pages need the permissions of those for transactions."""
    url = f"https://{operator.cluster.http_address('n1')}/dashboard/sagas"
    users = {"reader": (f"read --prefix '' --group {GROUP}", "403200"), "ops": ("operate", "200200"), "app": ("read --key x", "403403")}
    for user, (grant, statuses) in users.items():
        await run(operator, f"quorate role allow {user} {grant} && quorate user add {user} --role {user}")
        await run(operator, f"umask 077; quorate user token {user} >{user}")
        curl = f"curl -s --cacert $TLS/authority.pem --oauth2-bearer $(cat {user}) -w '%{{http_code}}'"
        assert statuses == await run(operator, f"{curl} -o list {url} -o one '{url}?run={key}'")
    assert key in await run(operator, "quorate --token-file reader sagas")
    await run(operator, "quorate --token-file app sagas", 5)
    for change in (f"signal {key} paid", f"cancel {key}", "retry --all"):
        assert "write" in await run(operator, f"quorate --token-file reader sagas {change}", 5)
    login = {"QUORATE_AUTHORITY": operator.environment["QUORATE_AUTHORITY"], "QUORATE_TOKEN_FILE": str(operator.folder / "reader")}
    async with connect(operator.cluster.endpoints, credentials=Credentials.from_environment(login), timeout=PATIENCE_S) as client:
        shop = Shop(client)
        with pytest.raises(Forbidden):
            async with shop.coordinator, shop.coordinator.run_sagas():
                pass


async def test_sagas_are_refused_until_the_upgrade_is_finished_and_older_clients_keep_working(operator: Operator) -> None:
    cluster, older = operator.prepare("raft", 1), install_older_release(operator.folder / "release")
    cluster.start(environment=install_older_release(operator.folder / "without sagas", RELEASE_0_4))
    cluster.wait_ready(timeout_s=PATIENCE_S)
    cluster.stop("n1")
    await operator.start(**older)
    (operator.folder / "older.py").write_text(OLDER_CLIENT)
    python, shop = f"PYTHONPATH={older['PYTHONPATH']} {sys.executable} -P", Shop(cluster.endpoints)

    async def check_refused() -> None:
        for refusal in await asyncio.gather(shop.start("a"), shop.start("b"), return_exceptions=True):
            assert isinstance(refusal, BadRequest) and "quorate upgrade finish" in refusal.message, refusal
        assert "quorate upgrade finish" in await run(operator, "quorate sagas signal shop/checkout/a paid", 2)
        assert "no such transactions" == await run(operator, "quorate transactions find --action book", 1)
        assert await shop.coordinator.status("0" * 32) is None

    async with shop.coordinator, shop.coordinator.run_sagas():
        await check_refused()
        assert (await run(operator, "quorate sagas")).endswith("no unfinished runs")
        await asyncio.to_thread(operator.restart_each)
        await check_refused()
        await run(operator, "quorate upgrade finish")

        gid = await shop.start("a")
        assert "compensated" in await run(operator, f"{python} older.py")
        assert "undecided" in await run(operator, f"{python} -m quorate.cli.main transactions show {gid}")
        await run(operator, f"quorate --group {GROUP} snapshot n1")
        await asyncio.to_thread(operator.restart_each)
        await run(operator, "quorate sagas signal shop/checkout/a paid 1")
        assert 1 == await shop.checkout.get("a").result(timeout=PATIENCE_S)


APPROVALS = """
import asyncio, os, sys
from quorate.transactions import Coordinator, Refused

coordinator = Coordinator(os.environ["QUORATE_ENDPOINTS"], service="shop")

class SoldOut(Refused): pass

@coordinator.action
async def book(id):
    if not id: raise SoldOut("sold out", count=1)
    return id

@book.cancel
async def unbook(id): pass

@coordinator.saga("approval", version=1)
async def approval(saga):
    try: await book("")
    except Refused: return await book(saga.id), await saga.wait("approved")

async def main(finished, started):
    async with coordinator, coordinator.run_sagas(), asyncio.timeout(60):
        run = await approval.start(started)
        while (await run.status()).state != "waiting": await asyncio.sleep(0.05)
        if finished != "-":
            await approval.get(finished).signal("approved", 1)
            print(await approval.get(finished).result(), len((await approval.get(finished).status()).steps))

asyncio.run(main(*sys.argv[1:]))
"""


async def test_workers_of_the_latest_release_and_of_this_one_finish_the_runs_of_each_other_throughout_an_upgrade(
    operator: Operator,
) -> None:
    _, older = operator.prepare("raft", 3), install_older_release(operator.folder / "release")
    await operator.start(**older)
    (operator.folder / "approvals.py").write_text(APPROVALS)
    pythons, ids = (f"PYTHONPATH={older['PYTHONPATH']} {sys.executable} -P", sys.executable), iter(range(100))
    await run(operator, f"{pythons[0]} approvals.py - {next(ids)}")

    async def take_turns() -> None:
        for python in reversed(pythons):
            id = next(ids)
            assert f"('{id - 1}', 1) 3" == await run(operator, f"{python} approvals.py {id - 1} {id}")

    await take_turns()
    await asyncio.to_thread(operator.restart_each)
    await take_turns()
    await run(operator, "quorate upgrade finish")
    await take_turns()
    assert "shop/approval/6" in await run(operator, f"{pythons[0]} -m quorate.cli.main sagas")
