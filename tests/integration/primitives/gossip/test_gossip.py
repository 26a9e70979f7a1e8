"""Gossip on real sockets of this machine."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack, suppress
from random import Random

import pytest
import uvloop
from prometheus_client import CollectorRegistry

from quorate import BadRequest, Gossip, ManualClock, NameTaken, PeerChanged, PeerDied, PeerJoined, PeerLeft, ServiceClient, TooLarge
from quorate.primitives.gossip.metrics import export
from quorate.primitives.gossip.sockets import Sockets
from quorate.protocols.gossip import Event
from tests.support.primitives.gossip.members import FAST, gossip
from tests.support.waiting import PATIENCE_S, until


class Cable(Sockets):
    """A network connection that the test can unplug."""

    is_unplugged = False

    def send(self, to: str, data: bytes, *, is_stream: bool) -> None:
        if not self.is_unplugged:
            super().send(to, data, is_stream=is_stream)

    def on_datagram(self, sender: str, data: bytes) -> None:
        if not self.is_unplugged:
            super().on_datagram(sender, data)


async def until_event(events: AsyncIterator[Event], kind: type[Event]) -> str:
    """Waits for an event and returns the member that it concerns."""
    async with asyncio.timeout(PATIENCE_S):
        async for event in events:
            if isinstance(event, kind):
                return event.peer.name
    raise AssertionError("events never end")


async def test_members_learn_of_each_other_and_share_what_they_write() -> None:
    async with gossip("web-1", tags={"zone": "a"}) as one, gossip("web-2", one) as two, gossip("web-3", two) as three:
        one.map("flags")["dark"] = "on"
        for each in (one, two, three):
            each.counter("signups").add(1)
            each.set("online").add(each.name)
        await until(lambda: all(len(each.members) == 3 and each.counter("signups").value == 3 for each in (one, two, three)))
        await until(lambda: {"web-1", "web-2", "web-3"} == set(three.set("online")) and len(three.map("flags")))

        assert {"dark": "on"} == dict(three.map("flags"))
        assert (one.address, {"zone": "a"}) == (three.members["web-1"].address, three.members["web-1"].tags)


async def test_applications_are_notified_when_members_join_change_and_leave() -> None:
    async with gossip("watcher") as watcher:
        events = watcher.events()
        async with gossip("short", watcher) as short:
            assert "short" == await until_event(events, PeerJoined)
            short.retag({"zone": "b"})
            assert "short" == await until_event(events, PeerChanged)
            assert {"zone": "b"} == watcher.members["short"].tags
        assert "short" == await until_event(events, PeerLeft)


async def test_applications_are_notified_when_members_die_and_return() -> None:
    cable = Cable()
    async with gossip("watcher", options=FAST) as watcher, gossip("cut", watcher, options=FAST, network=cable):
        events = watcher.events()
        assert "cut" == await until_event(events, PeerJoined)
        cable.is_unplugged = True
        assert "cut" == await until_event(events, PeerDied)
        cable.is_unplugged = False
        assert "cut" == await until_event(events, PeerJoined)


@pytest.mark.full
async def test_a_late_event_reader_first_receives_the_current_members() -> None:
    async with gossip("one") as one, gossip("two", one):
        await until(lambda: len(one.members) == 2)

        assert "two" == await until_event(one.events(), PeerJoined)


async def test_a_value_larger_than_a_datagram_is_delivered() -> None:
    async with gossip("one") as one, gossip("two", one) as two:
        await until(lambda: len(one.members) == 2)
        one.map("files")["large"] = bytes(60_000)
        await until(lambda: "large" in two.map("files"))

        assert bytes(60_000) == two.map("files")["large"]


async def test_writes_of_a_node_survive_its_departure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.gossip.gossip.LEAVE_S_MAX", PATIENCE_S)
    async with gossip("one") as one:
        async with gossip("two", one) as two:
            await until(lambda: "one" in two.members, "it knows a member to hand its writes to")
            two.map("flags")["dark"] = "on"
            two.map("files")["large"] = bytes(60_000)

        assert {"dark", "large"} == {*one.map("flags"), *one.map("files")}


async def test_malformed_packets_are_counted_and_dropped() -> None:
    async with gossip("one") as one:
        host, port = "127.0.0.1", int(one.address.rpartition(":")[2])
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"\xc1 what is this?", (host, port))
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(b"GET / HTTP/1.1\r\n\r\n")  # its first letters would be the length of a frame of a gigabyte
        with suppress(ConnectionResetError):
            assert b"" == await reader.read()
        writer.close()
        await until(lambda: one.malformed_count == 2)
        async with gossip("two", one):
            await until(lambda: len(one.members) == 2)


async def test_a_restarted_process_reclaims_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.gossip.gossip.LEAVE_S_MAX", 0.01)  # Nobody answers the former process.
    cable = Cable()
    async with gossip("one") as one, AsyncExitStack() as crashed:
        former = await crashed.enter_async_context(gossip("two", one, network=cable))
        await until(lambda: "two" in one.members)
        cable.is_unplugged = True
        async with gossip("two", one) as again:
            await until(lambda: one.members["two"].address == again.address != former.address)


@pytest.mark.full
async def test_two_nodes_with_one_name_are_both_notified() -> None:
    async with gossip("one") as one, gossip("two", one) as two:
        events = two.events()
        await until(lambda: "two" in one.members)
        async with gossip("two", one) as other:
            reported = await asyncio.gather(until_event(events, NameTaken), until_event(other.events(), NameTaken))

    assert ["two", "two"] == reported


async def test_gossip_runs_on_a_virtual_clock() -> None:
    clock, cable = ManualClock(), Cable()
    async with Gossip("one", listen="127.0.0.1:0", clock=clock) as one, AsyncExitStack() as others:

        async def until_members(count: int) -> None:
            await until(lambda: len(one.members) == count or clock.advance(0.1))

        two = Gossip("two", listen="127.0.0.1:0", join=[one.address], clock=clock, network=cable)
        await others.enter_async_context(two)
        await until_members(2)
        cable.is_unplugged = True
        await until_members(1)
        cable.is_unplugged = False  # Otherwise it waits for an answer when it leaves.


def test_gossip_runs_on_another_event_loop() -> None:
    async def work() -> int:
        async with gossip("one") as one, gossip("two", one) as two:
            two.counter("signups").add(2)
            await until(lambda: one.counter("signups").value)
            return one.counter("signups").value

    def run(program: Coroutine[object, object, int]) -> int:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(program)

    assert 2 == run(work())


async def test_maps_sets_and_counters_behave_like_the_python_types() -> None:
    async with gossip("one") as one:
        flags, online, signups = one.map("flags"), one.set("online"), one.counter("signups")
        flags.update(dark="on", limit=7, ratio=0.5, raw=b"\0", ready=True)
        assert 7 == flags.pop("limit")
        del flags["raw"]
        online |= {"ada", 1}
        online.discard(1)
        online.discard("nobody")
        signups.add(3)
        signups.add(-1)

        assert {"dark": "on", "ratio": 0.5, "ready": True} == dict(flags)
        assert (["ada"], 1, True, False) == (list(online), len(online), "ada" in online, 1 in online)
        assert ({"ada", "bob"}, {"ada"}, set()) == (online | {"bob"}, online & {"ada"}, online - {"ada"})
        assert 2 == signups.value
        assert "<GossipCounter signups 2>" == repr(signups)
        with pytest.raises(KeyError):
            del flags["raw"]


async def test_data_that_cannot_be_sent_is_refused_with_the_reason() -> None:
    async with gossip("one") as one:
        with pytest.raises(BadRequest, match="got list"):
            one.map("flags")["dark"] = ["on"]  # type: ignore[assignment]
        with pytest.raises(BadRequest, match="cannot encode"):
            one.map("flags")["dark"] = 1 << 64
        with pytest.raises(BadRequest, match="name or key"):
            one.map("flags")[""] = "on"
        with pytest.raises(BadRequest, match="name or key"):
            one.map("\ud800")
        with pytest.raises(BadRequest, match="name or key"):
            one.map("flags")[80] = "on"  # type: ignore[index]
        with pytest.raises(TooLarge, match="65,536 bytes"):
            one.map("flags")["dark"] = bytes(100_000)
        with pytest.raises(BadRequest, match=r"cannot add .* to counter 'signups'"):
            one.counter("signups").add(1 << 63)
        with pytest.raises(BadRequest, match="512 bytes"):
            one.retag({"what": "x" * 600})


async def test_startup_errors_are_explained() -> None:
    with pytest.raises(BadRequest, match="128 bytes"):
        Gossip("", listen="127.0.0.1:0")
    with pytest.raises(BadRequest, match="host:port"):
        Gossip("one", listen="127.0.0.1:0", join=["somewhere"])
    with pytest.raises(BadRequest, match="tag names and values must be strings"):
        Gossip("one", listen="127.0.0.1:0", tags={"port": 80})  # type: ignore[dict-item]
    with pytest.raises(BadRequest, match="async with"):
        _ = Gossip("one", listen="127.0.0.1:0").members
    with pytest.raises(BadRequest, match="set `advertise` to"):
        async with Gossip("one", group="test", insecure=True, listen="0.0.0.0:0"):
            pass
    async with Gossip("one", group="test", insecure=True, listen="0.0.0.0:0", advertise="127.0.0.1:7946", rng=Random(1)) as one:
        assert "127.0.0.1:7946" == one.address
        with pytest.raises(BadRequest, match="already running"):
            await one.__aenter__()
    async with gossip("one") as one:
        with pytest.raises(OSError, match="in use"):
            async with Gossip("two", listen=one.address):
                pass


def test_gossip_does_not_import_the_client() -> None:
    code = "import sys; from quorate import Gossip; print(*[name for name in ('aiohttp', 'quorate.cluster.client') if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)

    assert "" == done.stdout.strip()


@pytest.mark.full
async def test_an_application_can_export_gossip_metrics_to_prometheus() -> None:
    registry = CollectorRegistry()
    async with gossip("one") as one, gossip("two", one):
        export(one, registry)
        await until(lambda: len(one.members) == 2)

        names = ("members", "awareness", "suspicions_total", "malformed_total")
        assert [2, 0, 0, 0] == [registry.get_sample_value(f"quorate_gossip_{name}") for name in names]


def test_a_member_and_its_service_can_be_declared_first_and_run_in_two_event_loops() -> None:
    member = gossip("one", tags={"billing": "10.0.0.1:80"})
    billing = ServiceClient("billing", on=member)

    async def run() -> None:
        async with member, gossip("two", member, tags={"billing": "10.0.0.2:80"}) as other:
            await until(lambda: "two" in member.members)
            assert 2 == len(await billing.instances())
            other.retag({})
            await until(lambda: not member.members["two"].tags)
            assert ["10.0.0.1:80"] == [instance.address for instance in await billing.instances()]

    for _ in range(2):
        asyncio.run(run())
