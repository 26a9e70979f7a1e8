"""The control API over HTTP, in front of nodes' real peer connections."""

import json
import socket

import pytest

from quorate.clock import LoopTiming
from quorate.cluster.config.settings import ConfigError
from quorate.protocols.raft.messages import Heartbeat
from quorate.testkit.proxy import calibration
from quorate.testkit.proxy.calibration import calibrate
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.serving import load
from tests.integration.testkit.proxy.proxied import Api, api, timing
from tests.support.clocks import VirtualClock
from tests.support.waiting import until

__all__ = ["api", "timing"]


async def test_a_fault_is_set_seen_and_healed_and_every_link_is_probed(api: Api) -> None:
    status, body = await api.put("cut", {"links": ["n1>n2"], "cut": True})
    assert 200 == status and {"n1>n2": {"mode": "message", "cut": True}} == body["links"]
    link = await api.link("n1>n2")
    assert ("faulty", "cut") == (link["state"], link["by"])
    status, healed = await api.ask("POST", "/heal", {})

    assert 200 == status
    assert {"cut": "healed"} == healed["transactions"]
    assert healed["healed"] and {} == healed["still_faulty"]
    assert 9 == len(healed["probes"])
    assert all(each["open"] and each["destination_up"] for each in healed["probes"]), healed["probes"]
    assert "open" == (await api.link("n1>n2"))["state"]


async def test_a_heal_of_one_transaction_says_what_is_still_faulty(api: Api) -> None:
    await api.put("one", {"links": ["n1>n2"], "cut": True})
    await api.put("other", {"links": ["n2>n3"], "delay_ms": 5})
    _, healed = await api.ask("POST", "/heal", {"id": "one"})

    assert not healed["healed"]
    assert {"n2>n3": "other", "n3>n2": "other"} == healed["still_faulty"]


async def test_a_probe_ends_no_fault(api: Api) -> None:
    await api.put("other", {"links": ["n2>n3"], "delay_ms": 5})
    _, probed = await api.ask("POST", "/probe")

    assert (False, 7, "other") == (probed["healed"], len(probed["probes"]), (await api.link("n2>n3"))["by"])


async def test_a_probe_of_a_link_that_is_not_open_fails(api: Api) -> None:
    """The port is closed outside any fault transaction. A heal that only cleared its own faults would not notice."""
    api.world.proxy.ports["n1", "n2"].enabled = False
    await api.world.proxy.adjust()
    _, healed = await api.ask("POST", "/heal", {"verify": True})
    assert healed["healed"]  # it enables what a toxiproxy client has disabled
    await api.world.proxy.ports["n1", "n2"].stop()
    _, healed = await api.ask("POST", "/heal")

    assert not healed["healed"]
    assert ["n1>n2"] == [each["link"] for each in healed["probes"] if not each["open"]]


async def test_faults_expire_including_connection_refusals(api: Api, timing: VirtualClock) -> None:
    port = api.world.proxy.ports["n1", "n2"]
    await api.put("refuse", {"links": ["n1>n2"], "refuse": True}, ttl_s=30)
    timing.pass_ms(29_999)
    assert "faulty" == (await api.link("n1>n2"))["state"]
    assert not port.is_listening

    timing.pass_ms(1)
    await until(lambda: port.is_listening)

    assert (404, "UnknownTransaction") == ((answer := await api.ask("POST", "/heal", {"id": "never"}))[0], answer[1]["error"]["code"])
    assert {"refuse": "expired"} == (await api.ask("POST", "/heal", {"id": "refuse"}))[1]["transactions"]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"id": "x", "ttl_s": 1, "faults": [{"links": ["n1>n9"], "cut": True}]}, "unknown node 'n9'"),
        ({"id": "x", "faults": [{"links": ["n1>n2"], "cut": True}]}, "ttl_s: Field required"),
        ([], "Input should be an object"),
    ],
)
async def test_an_invalid_request_is_refused_with_the_reason(api: Api, body: object, message: str) -> None:
    status, answer = await api.ask("PUT", "/faults", body)

    assert 400 == status
    assert message in answer["error"]["message"]


async def test_events_report_every_decision_with_its_type(api: Api) -> None:
    async with api.session.get("/events?since=0") as events:
        await api.put("drop", {"links": ["n1>n2"], "drop": 1})
        api.world.send("n1", "n2", Heartbeat(7, 0, 1))
        seen: list[dict[str, object]] = []
        async for line in events.content:
            if line.startswith(b"data: "):
                seen.append(json.loads(line[6:]))
                if seen[-1]["event"] == "frame":
                    break

    assert "faults" == seen[-2]["event"]
    assert ("n1>n2", "Heartbeat", 7, "dropped", 0) == tuple(seen[-1][name] for name in ("link", "type", "term", "fate", "frame"))
    assert (await api.ask("GET", "/events?since=x"))[0] == 400


async def test_metrics_count_frames_by_link_and_type(api: Api) -> None:
    async with api.session.get("/metrics") as response:
        text = await response.text()

    assert 'quorate_proxy_frames_total{link="n1>n2",type="hello"} 1.0' in text
    assert 'quorate_proxy_link_faulty{link="n1>n2"} 0.0' in text


async def test_the_table_of_ports_names_each_pair_once(api: Api) -> None:
    _, ports = await api.ask("GET", "/ports")

    assert 9 == len({port["listen"] for port in ports})
    assert {"peers": 6, "clients": 3} == {kind: sum(port["for"] == kind for port in ports) for kind in ("peers", "clients")}


async def test_a_calibration_measures_both_paths(monkeypatch: pytest.MonkeyPatch) -> None:
    links: list[Link] = []
    monkeypatch.setattr(calibration, "Link", lambda *arguments: links.append(Link(*arguments)) or links[-1])

    measured = await calibrate(LoopTiming(), 100, 64)

    assert 100 == measured.rounds
    assert measured.direct_p50_us and measured.proxied_p50_us
    assert [101, 101] == [link.counts.delivered for link in links], "the hello and the rounds of one path only"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "nodes: Field required"),
        ("[nodes.n1]\npeer = 'x'\n", "nodes.n1.peer: an address must be host:port"),
        ("[nodes.leader]\npeer = 'x:1'\n", "reserved as a node selector"),
        ("[nodes.n1]\npeer = 'x:1'\n[links]\n'n1>n2' = 'x:2'\n", "unknown link 'n1>n2'"),
        ("[nodes.n1]\npeer = 'x:1'\n[links]\n'client>n1' = 'x:2'\n", "unknown link 'client>n1'"),
        ("mode = 'udp'\n[nodes.n1]\npeer = 'x:1'\n", "mode: Input should be 'stream' or 'message'"),
        ("=", "not valid TOML"),
    ],
)
def test_an_invalid_configuration_names_file_and_field(tmp_path, text: str, message: str) -> None:  # type: ignore[no-untyped-def]
    path = tmp_path / "proxy.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as raised:
        load(path)

    assert str(path) in raised.value.message
    assert message in raised.value.message


async def test_a_connection_that_is_reset_from_both_directions_counts_once(api: Api, timing: VirtualClock) -> None:
    await api.put("reset", {"links": ["*"], "reset_after_ms": 1})
    timing.pass_ms(1)

    assert {"reset": {"resets": 6}} == (await api.ask("POST", "/heal", {"id": "reset", "verify": False}))[1]["effects"]


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("POST", "/proxies/n1_to_n2", {"Origin": "https://news.example"}),
        ("POST", "/proxies/n1_to_n2", {"Origin": "http://127.0.0.1:1"}),
        ("POST", "/heal", {"Origin": "null"}),
        ("POST", "/proxies/n1_to_n2", {"Host": "rebound.example", "Origin": "http://rebound.example"}),
        ("GET", "/links", {"Host": "rebound.example"}),
    ],
)
async def test_a_request_that_another_site_may_have_caused_is_refused(api: Api, method: str, path: str, headers: dict[str, str]) -> None:
    async with api.session.request(method, path, data='{"enabled": false}', headers=headers) as response:
        assert (403, "NotAllowed") == (response.status, (await response.json())["error"]["code"])
    assert api.world.proxy.ports["n1", "n2"].enabled


async def test_a_program_can_use_the_machines_name_and_any_content_type(api: Api) -> None:
    for host in ("localhost:8474", f"{socket.gethostname()}:8474"):
        async with api.session.post("/proxies/n1_to_n2", data='{"enabled": false}', headers={"Host": host}) as response:
            assert (200, False) == (response.status, (await response.json())["enabled"])


async def test_a_relay_is_neither_created_on_nor_moved_to_an_address_that_other_machines_can_reach(api: Api) -> None:
    relay = {"name": "relay", "upstream": "127.0.0.1:1"}
    beyond = relay | {"listen": "0.0.0.0:0"}
    answers = [await api.ask("POST", "/proxies", beyond), await api.ask("POST", "/populate", [beyond])]
    assert 201 == (await api.ask("POST", "/proxies", relay))[0]
    answers += [await api.ask("POST", "/proxies/relay", beyond), await api.ask("POST", "/populate", [beyond])]

    assert [(400, True)] * 4 == [(status, "insecure = true" in body["error"]) for status, body in answers]
