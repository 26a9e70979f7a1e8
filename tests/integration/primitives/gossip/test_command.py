"""`quorate gossip` beside members that run here."""

import asyncio
import json
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process

import pytest

from quorate import Unavailable
from quorate.primitives.gossip.inspector import GossipInspector
from tests.support.ports import reserved_address
from tests.support.primitives.gossip.members import gossip
from tests.support.waiting import PATIENCE_S, until


async def start(*words: str) -> Process:
    return await asyncio.create_subprocess_exec(sys.executable, "-m", "quorate.cli.main", "gossip", *words, stdout=PIPE, stderr=DEVNULL)


async def test_the_command_prints_the_members_once_when_piped() -> None:
    async with gossip("web-1", tags={"zone": "a"}) as one, gossip("web-2", one):
        await until(lambda: len(one.members) == 2)
        output, _ = await (await start("--join", reserved_address(), "--join", one.address)).communicate()

    rows = [line.split() for line in output.decode().splitlines()]
    assert ["NAME", "ADDRESS", "STATE", "TAGS"] == rows[0]
    assert [["web-1", one.address, "alive", "zone=a"], ["web-2", "alive"]] == [rows[1], [rows[2][0], rows[2][2]]]


@pytest.mark.full
async def test_json_output_has_one_line_per_event() -> None:
    async with gossip("web-1") as one:
        async with gossip("web-2", one, tags={"zone": "b"}) as two:
            await until(lambda: len(one.members) == 2)
            watching = await start("--join", one.address, "--json")
            assert watching.stdout is not None
            async with asyncio.timeout(PATIENCE_S):
                first = [json.loads(await watching.stdout.readline()) for _ in range(2)]
        async with asyncio.timeout(PATIENCE_S):
            last = json.loads(await watching.stdout.readline())
        watching.send_signal(signal.SIGINT)

        assert 0 == await watching.wait()
    assert {("joined", "web-1"), ("joined", "web-2")} == {(event["event"], event["name"]) for event in first}
    assert {"event": "left", "name": "web-2", "address": two.address, "tags": {"zone": "b"}} == last


async def test_an_observer_fails_over_to_another_member_and_does_not_join() -> None:
    async with gossip("web-1") as one:
        async with gossip("web-2", one) as two:
            await until(lambda: len(two.members) == 2)
            observer = GossipInspector([two.address])
            assert 2 == len(await observer.query())
        assert {"web-1", "web-2"} == {claim.name for claim in await observer.query()}
        assert (one.address, {"web-1"}) == (observer.responder, set(one.members))
    with pytest.raises(Unavailable):
        await observer.query()
