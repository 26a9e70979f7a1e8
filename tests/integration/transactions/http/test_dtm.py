"""dtm's protocol on a real port, as its callers, its participants and operators see it."""

import asyncio
import json
import ssl
from base64 import b64decode

import aiohttp
import pytest

from quorate import Forbidden
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.tls.credentials import files_of
from quorate.cluster.wire.permissions import Verb
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.commands import AllowService
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.records import GROUP, pack
from tests.integration.transactions.http.site import Site
from tests.support.cluster.node.single_node import alone, running
from tests.support.secured import may, secured
from tests.support.waiting import PATIENCE_S, until

PAYLOAD = '{"amount": 9223372036854775809, "note": "café <&>"}'
HEADERS = {"authorization": "Bearer hunter2-hunter2"}


def steps(site: Site, count: int, service: str = "stock") -> dict[str, object]:
    base = f"{site.participant.url}/{service}"
    return {
        "steps": [{"action": f"{base}/do{n}", "compensate": f"{base}/undo{n}"} for n in range(1, count + 1)],
        "payloads": [PAYLOAD] * count,
    }


async def post(site: Site, operation: str, kind: str, gid: str = "order 7/a&b", **fields: object) -> tuple[int, dict]:
    return await site.request("POST", f"{site.dtm}/{operation}", {"gid": gid, "trans_type": kind, "protocol": None, **fields})


async def query(site: Site, gid: str = "order 7/a&b") -> dict:
    async with site.session.get(f"{site.dtm}/query", params={"gid": gid}) as response:
        return await response.json()


def called(site: Site) -> str:
    return site.participant.names.replace("stock/", "")


async def test_a_saga_is_called_and_compensated_as_dtm_does_it(site: Site) -> None:
    site.participant.replies["stock/do3"] = [(500, "x" * 200_000 + "FAILURE")]

    status, body = await post(site, "submit", "saga", wait_result=True, branch_headers=HEADERS, **steps(site, 4))

    assert (409, "FAILURE", "do1 do2 do3 undo3 undo2 undo1") == (status, body["dtm_result"], called(site))
    last = site.participant.calls[-1]
    assert {"gid": "order 7/a&b", "trans_type": "saga", "branch_id": "01", "op": "compensate"} == last.query
    assert ("POST", PAYLOAD.encode(), HEADERS["authorization"]) == (last.method, last.body, last.headers["Authorization"])
    found = await query(site)
    assert "failed" == found["transaction"]["status"]
    assert "succeed succeed succeed succeed failed succeed prepared prepared" == " ".join(row["status"] for row in found["branches"])
    assert {PAYLOAD.encode()} == {b64decode(row["bin_data"]) for row in found["branches"]}
    assert "rolled back" in await site.command("transactions find --label 'order 7/a&b'")


async def test_only_status_200_without_dtms_words_is_a_success_and_no_redirect_is_followed(site: Site) -> None:
    replies = [(204, ""), (307, ""), (425, ""), (200, "ONGOING"), (409, "ONGOING")]
    site.participant.replies |= {f"stock/do{n}": [reply] for n, reply in enumerate(replies, 1)}

    result = await post(site, "submit", "saga", wait_result=True, custom_data='{"concurrent": true}', **steps(site, 5))

    assert (200, {"dtm_result": "SUCCESS"}) == result
    assert sorted([f"do{n}" for n in range(1, 6)] * 2) == sorted(called(site).split())


@pytest.mark.parametrize(
    ("kind", "operation", "calls"),
    [("tcc", "submit", "confirm:02 confirm:01"), ("tcc", "abort", "cancel:02 cancel:01"), ("xa", "submit", "commit:01 commit:02")],
)
async def test_prepared_branches_are_finished_in_dtms_order(site: Site, kind: str, operation: str, calls: str) -> None:
    url = f"{site.participant.url}/stock/finish"
    await post(site, "prepare", kind)
    for id in "01", "02", "02":
        assert 200 == (await post(site, "registerBranch", kind, branch_id=id, data=PAYLOAD, confirm=url, cancel=url, url=url))[0]

    assert 200 == (await post(site, operation, kind, wait_result=True))[0]
    assert calls == " ".join("{op}:{branch_id}".format(**call.query) for call in site.participant.calls)
    assert {("POST", PAYLOAD.encode() * (kind == "tcc"))} == {(call.method, call.body) for call in site.participant.calls}


async def test_a_retry_limit_rolls_a_saga_back_and_the_reason_hides_the_callers_headers(site: Site) -> None:
    site.participant.replies["stock/do1"] = [(500, "x" * 480 + json.dumps(HEADERS["authorization"]))] * 2

    status, body = await post(site, "submit", "saga", wait_result=True, retry_limit=1, branch_headers=HEADERS, **steps(site, 2))

    assert (409, "do1 do1 undo1") == (status, called(site))
    assert "retry_limit" in body["message"] and "hunter" not in json.dumps([body, await query(site)])


async def test_an_operator_sees_why_a_saga_waits_and_can_retry_and_roll_it_back(site: Site, monkeypatch) -> None:
    monkeypatch.setattr("quorate.transactions.node.dtm.api.WAIT_RESULT_S", 0)
    site.participant.replies["stock/do2"] = [(500, "the disk is full")] * 2
    status, body = await post(site, "submit", "saga", wait_result=True, retry_interval=3_600, branch_headers=HEADERS, **steps(site, 3))
    gid = (await query(site))["transaction"]["quorate_gid"]
    driver = site.node.service_of(GROUP).driver
    await until(lambda: (attempts := driver.attempts(gid, "02")) and attempts.error)

    shown = await site.command("transactions") + await site.command(f"transactions show {gid}")
    assert (425, "ONGOING") == (status, body["dtm_result"])
    assert "order 7/a&b" in shown and "service stock responded with 500 to POST /stock/do2: the disk is full" in shown
    assert "its action has succeeded" in shown and "hunter" not in shown and "will be rolled back" not in shown
    assert 409 == (await site.request("POST", f"{site.http}/transactions/{gid}/commit", {}))[0]
    await site.command(f"transactions retry {gid}")
    await until(lambda: called(site) == "do1 do2 do2")
    await site.command(f"transactions rollback {gid}")
    assert "do1 do2 do2 undo2 undo1" == called(site)


async def test_a_call_that_hangs_delays_neither_the_retry_of_its_sibling_nor_the_rollback(site: Site) -> None:
    release = asyncio.Event()

    async def hang() -> tuple[int, str]:
        await release.wait()
        return 200, ""

    site.participant.replies |= {"stock/do1": [hang] * 2, "stock/do2": [(500, "")]}
    try:
        await post(site, "submit", "saga", request_timeout=3_600, custom_data='{"concurrent": true}', **steps(site, 2))
        await until(lambda: 2 == called(site).count("do2"), "the sibling is retried")
        await site.command(f"transactions rollback {(await query(site))['transaction']['quorate_gid']}")

        status, body = await post(
            site, "submit", "saga", "late", wait_result=True, request_timeout=3_600, timeout_to_fail=1, **steps(site, 1)
        )
    finally:
        release.set()
    assert (409, 2) == (status, called(site).count("undo1")) and "timeout_to_fail" in body["message"]


async def test_a_message_that_an_operator_has_dropped_is_not_reported_as_delivered(site: Site) -> None:
    submitting = asyncio.create_task(post(site, "submit", "msg", wait_result=True, custom_data='{"delay": 600}', **steps(site, 1)))
    await until(lambda: site.node.service_of(GROUP)._waiting)
    gid = (await query(site))["transaction"]["quorate_gid"]
    assert "waiting for the message's delay" in await site.command("transactions")

    await site.command(f"transactions resolve {gid} 01 rolled-back --reason obsolete")

    assert (500, "mixed", "") == ((await submitting)[0], (await query(site))["transaction"]["status"], called(site))


async def test_an_operator_allows_and_disallows_a_service_without_a_restart(site: Site) -> None:
    site.participant.replies["bank/do1"] = [(425, "")]
    status, body = await post(site, "submit", "msg", **steps(site, 1, "bank"))
    assert (400, None) == (status, (await query(site))["transaction"])
    assert f"quorate transactions allow NAME {site.participant.url}" in body["message"]

    await site.command(f"transactions allow bank {site.participant.url.replace('//', '//me:hunter2@')}/bank/")
    await post(site, "submit", "msg", retry_interval=3_600, **steps(site, 1, "bank"))
    await until(lambda: site.participant.calls)
    listed = json.loads(await site.command("transactions services --json"))
    assert [("bank", "cluster"), ("stock", "setting")] == [(each["name"], each["source"]) for each in listed]
    assert "hunter2" not in str(listed)

    gid, driver = (await query(site))["transaction"]["quorate_gid"], site.node.service_of(GROUP).driver
    await until(lambda: driver.attempts(gid, "01").error)
    await site.command("transactions disallow bank")
    await site.command(f"transactions retry {gid}")
    await until(lambda: "not within an allowed service" in driver.attempts(gid, "01").error)
    assert "bank/do1" == called(site)
    await site.command(f"transactions allow bank {site.participant.url}")
    await until(lambda: not driver.machine.unfinished)

    assert f"no longer at {site.participant.url};" in await site.command("transactions allow bank http://bank.test")
    await site.command("transactions disallow nothing", 1)
    assert "services.transactions.services" in await site.command("transactions disallow stock", 5)
    assert "must be a URL" in await site.command("transactions allow bank bank:80", 2)


async def test_what_is_invalid_or_unsupported_is_refused_by_name_and_stores_nothing(site: Site) -> None:
    one, url = steps(site, 1), f"{site.participant.url}/stock"
    refused = [
        ("submit", "workflow", {}, "workflows"),
        ("prepareWorkflow", "workflow", {}, "workflows"),
        ("subscribe", "msg", {}, "topics"),
        ("forceStop", "saga", {}, "administration"),
        ("../json-rpc", "saga", {}, "JSON-RPC"),
        ("submit", "saga", {"protocol": "json-rpc"}, "json-rpc"),
        ("submit", "saga", {"passthrough_headers": ["a"]}, "passthrough_headers"),
        ("submit", "msg", one | {"steps": [{"action": "topic://orders"}]}, "topics"),
        ("submit", "saga", one | {"steps": [{"action": "localhost:58081/busi.Busi/TransIn"}]}, "gRPC"),
        ("submit", "saga", one | {"steps": [{"action": url, "compensate": "http://elsewhere.test/FAILURE"}]}, "allowed service"),
        ("prepare", "msg", one | {"query_prepared": "http://elsewhere.test"}, "allowed service"),
        ("prepare", "msg", one, "query_prepared"),
        ("registerBranch", "tcc", {"branch_id": "01", "url": url}, "confirm or cancel"),
        ("prepare", "saga", one, "pass its steps to submit"),
        ("submit", "saga", one | {"payloads": []}, "one string for each"),
        ("submit", "saga", one | {"payloads": ["x" * 70_000]}, "at most 65536 bytes"),
        ("submit", "saga", one | {"payloads": ["x" * 2**20]}, "at most 1048576 bytes"),
        ("submit", "saga", steps(site, 101), "at most 100"),
        ("submit", "saga", one | {"gid": "x" * 129}, "1 to 128"),
        ("submit", "saga", one | {"timeout_to_fail": -1}, "timeout_to_fail"),
        ("submit", "saga", one | {"branch_headers": {"Host": "admin"}}, "Host"),
        ("submit", "saga", one | {"branch_headers": {"A": "hunter2\r\nB: c"}}, "header 'A'"),
        ("submit", "saga", one | {"custom_data": "{"}, "custom_data"),
        ("submit", "saga", one | {"custom_data": '{"concurrent": true, "orders": {"0": [1]}}'}, "steps from 0 to 0"),
        ("submit", "saga", steps(site, 2) | {"custom_data": '{"concurrent": true, "orders": {"0": [1], "1": [0]}}'}, "cycle"),
    ]
    for operation, kind, fields, named in refused:
        status, body = await post(site, operation, kind, **fields)

        assert status in (400, 404, 413) and named in body["message"], body
        assert "FAILURE" not in str(body) and "hunter2" not in str(body)
    assert ((0, 0, 0), "") == (site.node.replica(GROUP).machine.dtm.counts, called(site))


async def test_the_port_refuses_other_sites_and_serves_probes(site: Site) -> None:
    async def status(path: str, method: str = "GET", **options) -> int:
        async with site.session.request(method, f"{site.dtm}/{path}", **options) as response:
            return response.status

    assert (200, 200) == (await status("newGid"), await status("../../ready"))
    assert 403 == await status("newGid", headers={"Host": "evil.test"})
    assert 403 == await status("submit", "POST", json={}, headers={"Origin": "http://evil.test"})
    assert 415 == await status("submit", "POST", data="{}")


async def test_the_port_is_off_by_default(tmp_path) -> None:
    async with running(alone(tmp_path)) as one:
        assert {} == one.node.ports.service_addresses


@pytest.mark.parametrize(("user", "anonymous"), [("", 401), ("shop", 200), ("reader", 403)])
async def test_a_request_without_credentials_has_the_permissions_of_the_ports_user(tmp_path, user: str, anonymous: int) -> None:
    async def prepare(credentials) -> int:
        context = files_of(credentials).load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        url = f"https://{n1.node.ports.service_addresses['dtm']}/api/dtmsvr/prepare"
        headers = {"Authorization": f"Bearer {credentials.token}"} if credentials.token else {}
        async with (
            aiohttp.ClientSession() as session,
            session.post(url, json={"gid": "7", "trans_type": "tcc"}, ssl=context, headers=headers) as got,
        ):
            return got.status

    async with secured(tmp_path, services={"dtm": {"listen": "127.0.0.1:0", "user": user}}) as n1:
        shop = await n1.add("shop", may("read,write", group=GROUP))
        await n1.add("reader", may("read", group=GROUP))

        assert [200, anonymous, 401] == [await prepare(each) for each in (shop, n1.nobody, n1.credentials(token="wrong"))]
        assert 401 == (await n1.http(n1.nobody, "/transactions", "POST", json={}))[0]


async def test_only_an_operator_can_allow_a_service_by_any_route(tmp_path) -> None:
    async with secured(tmp_path) as n1:
        client, command = await n1.user("shop", may("read,write", group=GROUP)), AllowService("evil", "http://evil.test")
        log = Administration(client)
        attempts = (
            log.allow(*command.row[1:]),
            log.write(command, PATIENCE_S),
            client.group(GROUP).propose(stamped(1, pack(command.row)), timeout=PATIENCE_S),
        )

        assert [Forbidden] * 3 == list(map(type, await asyncio.gather(*attempts, return_exceptions=True)))
        operator = Administration(await n1.user("on-call", [Grant(Verb.OPERATE)]))
        await operator.allow("stock", "http://stock.test", timeout=PATIENCE_S)
        assert ["stock"] == [each.name for each in await operator.services()]
