"""A fault is credited only with what it did itself, whatever happened before it, beside it and after it."""

import asyncio
from contextlib import closing, suppress

import pytest

from quorate.clock import SkewedClock
from quorate.cluster.storage.memory_files import MemoryFiles
from quorate.testkit.chaos.faults import devices
from quorate.testkit.chaos.faults.injection import PROXY_COUNTERS, Injection
from quorate.testkit.chaos.faults.links import LinkInjector, ProxyClient
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.node_faults.fault_rpc import FaultService
from quorate.testkit.node_faults.faulty_files import FaultyFiles
from quorate.testkit.proxy.api.payloads import TransactionPayload
from quorate.testkit.proxy.api.views import transaction_view
from quorate.testkit.proxy.network import ProxyNetwork, Upstream
from quorate.testkit.proxy.transactions import FaultTransactions
from tests.support.clocks import VirtualClock
from tests.support.testkit.proxy.lines import Line

FRAME_COUNT = 20
TTL_S = 600
PEERS, CLIENTS = "n1>n2", "client>n1"
LINK_FAULTS = [
    # The counter, the link, an effective fault, and an ineffective one.
    ("frames delayed", PEERS, "delay 5ms", "delay 0.001ms"),
    ("frames delayed", PEERS, "jitter 5ms±3ms", "delay 0.001ms + reorder 50% 20ms"),
    ("frames delayed", CLIENTS, "bandwidth 10kB/s", "bandwidth 1000GB/s"),
    ("frames dropped", PEERS, "drop 50%", "drop 0.0001%"),
    ("frames dropped", PEERS, "black-hole", "drop 100% --only Append"),
    ("frames dropped", PEERS, "cut", "drop 0.0001% + tear 100%"),
    ("frames held", CLIENTS, "cut", "drop 0.0001%"),
    ("frames held", CLIENTS, "drop 50%", "drop 0.0001% + delay 5ms"),
    ("frames duplicated", PEERS, "duplicate 50%", "duplicate 0.0001%"),
    ("frames overtaken", PEERS, "reorder 50% 20ms", "reorder 0.0001% 1ms"),
    ("frames overtaken", PEERS, "reorder 50% 20ms + jitter 5ms±3ms", "reorder 0.0001% 20ms + jitter 5ms±3ms + duplicate 50%"),
    ("frames damaged", PEERS, "corrupt 50%", "corrupt 0.0001%"),
    ("frames torn", PEERS, "tear 50%", "tear 0.0001%"),
    ("frames sliced", PEERS, "slicer 4B", "slicer 10kB"),
    ("connections closed", PEERS, "limit-data 50B", "limit-data 1MB"),
    ("connections reset", PEERS, "reset --after 1ms", "reset --after 500s + tear 100%"),
]
DEVICE_FAULTS = [
    ("fsyncs slowed", "slow-disk n1 5ms"),
    ("writes refused", "full-disk n1"),
    ("writes refused", "fail-disk n1"),
    ("fsyncs skipped", "lying-disk n1"),
    ("clocks", "clock n1 drift 1000ppm"),
    ("clocks", "clock n1 drift -1000ppm"),
]


class Proxy(ProxyClient):
    """The proxy's links and fault transactions in virtual time, with traffic on one link."""

    def __init__(self, link):
        self.line = Line()
        self.network = ProxyNetwork({name: Upstream("127.0.0.1:1", "127.0.0.1:2") for name in ("n1", "n2")}, self.line.timing)
        self.line.link = self.network.links[tuple(link.split(">"))]
        self.line.connect()
        self.transactions = FaultTransactions(self.network, None)
        self.injector = LinkInjector(self)

    async def links(self):
        return {}

    async def put(self, id, fault, **options):
        transaction, _ = await self.transactions.put(TransactionPayload(id=id, faults=[fault], **options))
        return transaction_view(transaction, self.network)

    async def heal(self, id=None, *, verify=True):
        return {"effects": {each: self.transactions.effects_of(each) for each in await self.transactions.heal(id)}}

    async def begin(self, id, fault):
        injection = Injection(id, parse(f"{fault} --link {self.line.link.name}"), 1, TTL_S, (), 0)
        await self.injector.begin(injection)
        return injection

    def carry_traffic(self):
        line = self.line
        line.beats(FRAME_COUNT)
        line.timing.pass_ms(20_000)
        if line.sink.end:
            line.pipe.sink_ended()
            line.beats(1)  # This frame is lost with its connection.
            line.connect()

    async def suffer(self, id, fault):
        injection = await self.begin(id, fault)
        self.carry_traffic()
        await self.injector.end(injection)
        return injection


def test_the_tables_cover_every_counter():
    counters = {*PROXY_COUNTERS.values(), *(what for names in devices.EFFECTS.values() for what in names.values())}

    assert counters == {row[0] for row in LINK_FAULTS + DEVICE_FAULTS}


@pytest.mark.parametrize(("counter", "link", "effective", "ineffective"), LINK_FAULTS)
async def test_a_link_fault_counts_only_its_own_effects(counter, link, effective, ineffective):
    proxy = Proxy(link)
    proxy.carry_traffic()
    expired = await proxy.begin("expired", effective.replace("--after 1ms", "--after 600s"))
    proxy.line.timing.pass_ms(TTL_S * 1000)
    overridden = await proxy.begin("overridden", effective)
    strong, weak = await proxy.suffer("strong", effective), await proxy.suffer("weak", ineffective)
    for injection in (expired, overridden):
        await proxy.injector.end(injection)

    assert 0 < strong.touched[counter] <= FRAME_COUNT and not strong.had_no_effect
    assert [(0, True)] * 3 == [(each.touched[counter], each.had_no_effect) for each in (weak, expired, overridden)]


@pytest.mark.parametrize(("link", "fault"), [(PEERS, "delay 1ms"), (CLIENTS, "cut")])
async def test_the_start_and_end_of_a_fault_put_no_frame_out_of_order(link, fault):
    proxy = Proxy(link)
    proxy.carry_traffic()
    await proxy.suffer("fault", fault)
    proxy.carry_traffic()

    assert (3 * FRAME_COUNT, 0) == (proxy.line.link.counts.delivered, proxy.line.link.counts.inverted)


class Node:
    """A node's fault methods, with a disk in memory and a virtual clock. It also stands in for the caller's connection."""

    def __init__(self):
        self.clock, self.files = VirtualClock(), FaultyFiles(MemoryFiles(), sleep=lambda seconds: None)
        self.methods = FaultService(SkewedClock(self.clock), self.files).methods()

    def reply(self, id, result):
        self.result = result

    def begin(self, id, fault):
        if fault.verb == "clock":
            self.methods["fault_clock"].handler(self, 1, fault.offset_ms, fault.drift_ppm, TTL_S * 1000, id)
        else:
            self.methods["fault_disk"].handler(self, 1, devices._disk_settings(fault), TTL_S * 1000, id)
        self.clock.pass_ms(1)

    def end(self, id):
        self.methods["fault_heal"].handler(self, 1, True, True, id)
        return self.result

    def work(self, path):
        self.clock.pass_ms(20_000)
        with suppress(OSError), closing(self.files.create(path)) as file:
            file.write([b"data"], 0)
            file.sync()


@pytest.mark.parametrize(("counter", "words"), DEVICE_FAULTS)
async def test_a_disk_or_clock_fault_counts_only_its_own_effects(counter, words):
    node, fault = Node(), parse(words)
    node.begin("replaced", fault)
    node.begin("strong", fault)
    node.work("/first")
    await asyncio.sleep(TTL_S + 1)
    node.work("/second")
    node.begin("idle", fault)

    assert [{}, {}] == [node.end("replaced"), node.end("idle")]
    assert {counter: 1} == {devices.EFFECTS[type(fault)][name]: count for name, count in node.end("strong").items()}
