"""Gossip through the starts, restarts and address changes of a deployment."""

import asyncio
import os
import sys
from collections import defaultdict
from contextlib import AsyncExitStack
from random import Random

import pytest

from quorate import Gossip
from quorate.protocols.gossip import GossipNode
from tests.support.older_release import install_older_release
from tests.support.ports import reserved_port
from tests.support.primitives.gossip.members import FAST, gossip
from tests.support.waiting import PATIENCE_S, until


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    for name in "JOIN_S_MAX", "LEAVE_S_MAX":
        monkeypatch.setattr(f"quorate.primitives.gossip.gossip.{name}", PATIENCE_S)


@pytest.mark.parametrize("join_s", [0, PATIENCE_S], ids=["before joining", "after joining"])
async def test_every_write_of_a_short_lived_member_arrives_before_it_has_left(monkeypatch, join_s):
    monkeypatch.setattr("quorate.primitives.gossip.gossip.JOIN_S_MAX", join_s)
    async with gossip("seed") as seed:
        for run in range(1, 4):
            values = dict.fromkeys(map(str, range(40)), str(run) * 60_000)  # They need three exchanges.
            async with gossip("script", seed) as script:
                script.counter("runs").add(1)
                script.map("state").update(values)
            assert (run, True) == (seed.counter("runs").value, values == dict(seed.map("state")))


async def test_a_successor_starts_with_all_data():
    async with gossip("old") as old:
        old.map("state").update(dict.fromkeys(map(str, range(60)), "x" * 60_000))
        async with gossip("new", old) as new:
            assert 60 == len(new.map("state"))


@pytest.mark.parametrize("seed", range(10))
def test_members_that_leave_at_about_the_same_time_hand_all_writes_to_the_one_that_stays(seed):
    rng = Random(seed)
    nodes = {name: GossipNode(name, name, rng=rng, join=["a"]) for name in "abcdef"}
    leave_ms = {name: rng.randrange(3000, 3020) for name in "bcdef"}
    arrivals = defaultdict(list)
    for now_ms in range(5000):
        for sender, send in arrivals.pop(now_ms, ()):
            if send.to in nodes:
                nodes[send.to].receive(sender, send.packet, is_stream=send.is_stream)
        for name, node in list(nodes.items()):
            if now_ms == leave_ms.get(name):
                node.store.put("results", name.encode(), bytes(2000))  # This is too large for a datagram.
                node.leave()
            if now_ms % 100 == 0:
                node.tick(now_ms)
            for send in node.take().sends:
                arrivals[now_ms + 10].append((name, send))
            if node.has_left:
                del nodes[name]
    assert {"a": 5} == {name: len(list(node.store.entries("results"))) for name, node in nodes.items()}


async def test_a_member_can_delete_in_its_first_line_and_is_not_missed_by_an_unread_iterator():
    async with gossip("seed") as seed:
        seed.set("draining").add("web")
        events = seed.events()
        async with gossip("web", seed) as web:
            web.set("draining").remove("web")
            assert "web" == (await asyncio.wait_for(anext(events), PATIENCE_S)).peer.name
        assert not seed.set("draining")


async def test_members_join_through_a_name_that_resolves_to_all_of_them(monkeypatch):
    hosts, port = [], reserved_port()

    async def resolve(name):
        return hosts[::-1]

    monkeypatch.setattr("quorate.primitives.gossip.sockets.hosts_to_listen_on", resolve)
    monkeypatch.setattr("quorate.primitives.gossip.gossip.JOIN_S_MAX", 0)
    async with AsyncExitStack() as stack:
        for number in 1, 2, 3:
            hosts.append(host := f"127.0.0.{number}")
            member = await stack.enter_async_context(Gossip(host, listen=f"{host}:{port}", join=[f"web.test:{port}"], options=FAST))
            await until(lambda member=member: len(member.members) == len(hosts))


@pytest.mark.parametrize(
    ("name", "group", "merges"), [("other", "", False), ("web", "staging", False), ("web", "production", True), ("web", "", True)]
)
def test_a_process_that_inherits_an_address_joins_only_if_it_is_the_same_member(name, group, merges):
    def run(seconds):
        for now_ms in range(0, 1000 * seconds, 100):
            for address, node in nodes.items():
                node.tick(now_ms)
                for send in node.take().sends:
                    nodes[send.to].receive(address, send.packet, is_stream=send.is_stream)

    nodes = {"a": GossipNode("seed", "a", rng=Random(1), group="production"), "b": GossipNode("web", "b", rng=Random(2), join=["a"])}
    run(5)
    nodes["b"] = GossipNode(name, "b", rng=Random(3), group=group)
    for node in nodes.values():
        node.store.add("writers", 1)
    run(60)
    assert [1 + merges] * 2 == [node.store.total("writers") for node in nodes.values()]


OLD_MEMBER = """
import sys, time
from quorate.sync import Gossip
with Gossip("old", listen="127.0.0.1:0", join=sys.argv[1:]) as gossip:
    for seen, answer in ("first", "second"), ("third", "fourth"):
        while gossip.map("m").get("key") != seen:
            time.sleep(0.01)
        gossip.map("m")["key"] = answer
"""


@pytest.mark.full
async def test_members_of_two_releases_override_the_writes_of_each_other(tmp_path):
    environment = os.environ | install_older_release(tmp_path, "7f293b63")
    async with gossip("new", group="production") as new:
        old = await asyncio.create_subprocess_exec(sys.executable, "-c", OLD_MEMBER, new.address, env=environment, cwd=tmp_path)
        try:
            for written, answer in ("first", "second"), ("third", "fourth"):
                new.map("m")["key"] = written
                await until(lambda answer=answer: new.map("m")["key"] == answer)
        except BaseException:
            old.kill()
            raise
        assert 0 == await old.wait()
