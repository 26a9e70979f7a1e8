"""The DNS server, queried by dnspython and dig, with an in-memory backend."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from random import Random

import dns.asyncquery
import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest

from quorate import DnsServer, Gossip, InMemoryBackend, Instance, ManualClock, Registration, ServiceClient
from quorate.cluster.kv_api.commands import put
from quorate.errors import Unavailable
from quorate.primitives.discovery.records import SERVICES, Record
from tests.support.clocks import spin
from tests.support.waiting import PATIENCE_S

NOERROR, NXDOMAIN = dns.rcode.NOERROR, dns.rcode.NXDOMAIN


async def ill() -> bool:
    return False


@pytest.fixture
async def memory() -> AsyncIterator[InMemoryBackend]:
    backend = InMemoryBackend(clock=ManualClock())
    async with AsyncExitStack() as entered:
        for name, address, tags, check in (
            ("billing", "10.0.0.7:8080", ["v1"], None),
            ("billing", "10.0.0.8:8081", ["V2"], None),
            ("billing", "[fd00::9]:8082", ["v2"], None),
            ("billing", "10.0.0.66:80", ["v3"], ill),
            ("mail", "10.0.0.67:25", [], ill),
        ):
            await entered.enter_async_context(Registration(name, address=address, tags=tags, check=check, on=backend))
        await spin()
        yield backend


async def ask(server: DnsServer, name: str, kind: str = "A", **options: object) -> dns.message.Message:
    host, port = server.address.split(":")
    return await dns.asyncquery.udp(dns.message.make_query(name, kind, **options), host, port=int(port), timeout=PATIENCE_S)


def answers(message: dns.message.Message) -> list[str]:
    return sorted(str(record) for answer in message.answer for record in answer)


async def test_each_kind_of_name_has_its_records(memory: InMemoryBackend) -> None:
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory, ttls={"billing": 30}) as server:
        found = {
            (name, kind): answers(await ask(server, name, kind))
            for name, kind in (
                ("billing.internal", "A"),
                ("billing.internal", "AAAA"),
                ("v2.billing.internal", "A"),
                ("_billing._tcp.internal", "SRV"),
                ("v1.billing.internal", "TXT"),
                ("10-0-0-7.node.internal", "A"),
                ("internal", "NS"),
                ("ns.internal", "A"),
            )
        }
        lives = {
            (await ask(server, name, "SRV")).answer[0].ttl for name in ("billing.internal", "v2.billing.internal", "_bIlling._tCp.internal")
        }
        located = await ask(server, "billing.internal", "SRV")

    assert {
        ("billing.internal", "A"): ["10.0.0.7", "10.0.0.8"],
        ("billing.internal", "AAAA"): ["fd00::9"],
        ("v2.billing.internal", "A"): ["10.0.0.8"],
        ("_billing._tcp.internal", "SRV"): [
            "0 100 8080 10-0-0-7.node.internal.",
            "0 100 8081 10-0-0-8.node.internal.",
            "0 100 8082 fd00-0000-0000-0000-0000-0000-0000-0009.node.internal.",
        ],
        ("v1.billing.internal", "TXT"): ['"10.0.0.7:8080 weight=1 tag=v1"'],
        ("10-0-0-7.node.internal", "A"): ["10.0.0.7"],
        ("internal", "NS"): ["ns.internal."],
        ("ns.internal", "A"): ["127.0.0.1"],
    } == found
    assert {30} == lives
    assert ["10.0.0.7", "10.0.0.8", "fd00::9"] == sorted(str(record) for each in located.additional for record in each)


async def test_only_unknown_names_get_nxdomain(memory: InMemoryBackend) -> None:
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory) as server:
        empty = [await ask(server, name) for name in ("mail.internal", "v3.billing.internal", "node.internal", "_mail._tcp.internal")]
        unknown = [await ask(server, name) for name in ("nobody.internal", "v4.billing.internal", "10-0-0-66.node.internal")]
        elsewhere = await ask(server, "example.com")

    assert [(NOERROR, [])] * 4 == [(message.rcode(), answers(message)) for message in empty]
    assert [(NXDOMAIN, [])] * 3 == [(message.rcode(), answers(message)) for message in unknown]
    assert {"SOA"} == {dns.rdatatype.to_text(message.authority[0].rdtype) for message in empty + unknown}
    assert dns.rcode.REFUSED == elsewhere.rcode()


async def test_the_case_of_a_queried_name_is_preserved(memory: InMemoryBackend) -> None:
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory) as server:
        answer = await ask(server, "bIlLiNg.InTeRnAl")

    assert ["bIlLiNg.InTeRnAl."] * 2 == [str(answer.question[0].name), str(answer.answer[0].name)]


@pytest.mark.full
async def test_an_oversized_response_is_truncated_and_flagged(memory: InMemoryBackend) -> None:
    records = [Record("large", Instance(f"10.1.{number >> 8}.{number & 255}:80")) for number in range(6_000)]
    puts = [put(SERVICES + b"large\0%d" % number, record.encode()) for number, record in enumerate(records)]
    for begin in range(0, len(puts), 500):
        await memory.store.transaction([], puts[begin : begin + 500])
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory) as server:
        question = dns.message.make_query("large.internal", "SRV", use_edns=False)
        small = server.answer(question.to_wire(), is_datagram=True)
        question.use_edns(payload=4096)
        larger = server.answer(question.to_wire(), is_datagram=True)
        host, port = server.address.split(":")
        stream = await dns.asyncquery.tcp(question, host, port=int(port), timeout=PATIENCE_S)
        addresses = await dns.asyncquery.tcp(dns.message.make_query("v.large.internal", "A"), host, port=int(port), timeout=PATIENCE_S)

        assert small is not None and larger is not None
        assert len(small) <= 512 < len(larger) <= 1232
        parsed = [dns.message.from_wire(small), dns.message.from_wire(larger), stream]
        assert all(message.flags & dns.flags.TC and answers(message) for message in parsed)
        assert 1000 < len(answers(stream)) < 6_000
        assert NXDOMAIN == addresses.rcode()


async def test_unconfirmed_records_are_marked_stale_and_later_not_served(memory: InMemoryBackend) -> None:
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory, stale_max=30) as server:

        async def away() -> None:
            raise Unavailable

        server._directory.confirm = away  # an in-memory backend cannot become unavailable
        memory.store.timing.advance(4)
        fresh = await ask(server, "billing.internal", use_edns=0)
        memory.store.timing.advance(8)
        stale = await ask(server, "billing.internal", use_edns=0)
        memory.store.timing.advance(20)
        over = await ask(server, "billing.internal", use_edns=0)

    assert ([], 2) == (list(fresh.options), len(answers(fresh)))
    assert (dns.edns.EDECode.STALE_ANSWER, "not confirmed by the cluster for 12 s") == (stale.options[0].code, stale.options[0].text)
    assert ["10.0.0.7", "10.0.0.8"] == answers(stale)
    assert (dns.rcode.SERVFAIL, []) == (over.rcode(), answers(over))


async def test_an_invalid_query_gets_an_error_or_no_response(memory: InMemoryBackend) -> None:
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory) as server:
        question = dns.message.make_query("billing.internal", "A").to_wire()
        answer = server.answer(question, is_datagram=True)
        assert answer is not None

        assert None is server.answer(answer, is_datagram=True)  # two servers would answer each other forever
        assert None is server.answer(b"short", is_datagram=True)
        broken = server.answer(question[:-5], is_datagram=True)
        assert broken is not None and dns.rcode.FORMERR == dns.message.from_wire(broken).rcode()
        update = dns.message.Message()
        update.set_opcode(dns.opcode.NOTIFY)
        refused = server.answer(update.to_wire(), is_datagram=True)
        assert refused is not None and dns.rcode.NOTIMP == dns.message.from_wire(refused).rcode()


@pytest.mark.skipif(shutil.which("dig") is None, reason="needs dig (Debian: bind9-dnsutils)")
@pytest.mark.parametrize("how", ["+notcp", "+tcp"])
async def test_dig_finds_the_instances(memory: InMemoryBackend, how: str) -> None:
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory, rng=Random(1)) as server:
        host, port = server.address.split(":")
        words = ["-p", port, f"@{host}", how, "+short", "billing.internal", "SRV"]
        dig = await asyncio.create_subprocess_exec("dig", *words, stdout=asyncio.subprocess.PIPE)
        output, _ = await dig.communicate()
        by_library = answers(await ask(server, "billing.internal", "SRV"))

    assert by_library == sorted(output.decode().splitlines())


async def test_gossip_members_are_found_by_their_tags_without_a_cluster() -> None:
    tags = {"billing": "10.0.0.7:8080", "zone": "a", "version": "2"}
    async with Gossip("Web-1.eu", listen="127.0.0.1:0", tags=tags) as gossip:
        async with DnsServer("internal", listen="127.0.0.1:0", on=gossip) as server:
            found = [answers(await ask(server, name)) for name in ("billing.internal", "web-1.eu.node.internal", "zone.internal")]
        instances = await ServiceClient("billing", on=gossip).instances()

    assert [["10.0.0.7"], ["127.0.0.1"], []] == found
    assert [Instance("10.0.0.7:8080", zone="a")] == instances


async def test_an_instance_that_dns_cannot_name_does_not_hide_the_others(memory: InMemoryBackend) -> None:
    async with AsyncExitStack() as entered:
        for address in ("a..b:80", f"{'x' * 64}.de:80", "[fe80::1%eth0]:80"):
            await entered.enter_async_context(Registration("web", address=address, on=memory))
        await entered.enter_async_context(Registration("web", address="10.0.0.9:80", on=memory))
        await memory.store.transaction([], [put(SERVICES + b"web\0x", '{"address": "no port"}')])
        await spin()
        server = await entered.enter_async_context(DnsServer("internal", listen="127.0.0.1:0", on=memory))
        found = [answers(await ask(server, "web.internal", kind)) for kind in ("A", "AAAA", "SRV")]

    targets = ["0 100 80 10-0-0-9.node.internal.", "0 100 80 fe80-0000-0000-0000-0000-0000-0000-0001.node.internal."]
    assert [["10.0.0.9"], ["fe80::1"], targets] == found


async def test_connections_end_with_the_server(memory: InMemoryBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.discovery.dns.server.IDLE_S_MAX", 10 * PATIENCE_S)
    async with DnsServer("internal", listen="127.0.0.1:0", on=memory) as server:
        host, port = server.address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        query = dns.message.make_query("ns.internal", "A").to_wire()
        writer.write(len(query).to_bytes(2, "big") + query)
        answer = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))

    async with asyncio.timeout(PATIENCE_S):
        assert b"" == await reader.read()
    writer.close()
    assert ["127.0.0.1"] == answers(dns.message.from_wire(answer))
