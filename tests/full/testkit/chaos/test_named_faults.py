"""While an injected fault makes a cluster unavailable, the status and the errors name it, and the command that they suggest works."""

import asyncio
import re
import shlex

import pytest

from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.terminal import Terminal
from tests.support.waiting import PATIENCE_S, until

MISLEADING = ("firewall", "`quorate start", "quorate kill", "An election takes", "faults are active.\n")


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("verb", "is_local"), [("cut", True), ("cut", False), ("kill", True), ("pause", True)])
async def test_the_status_and_an_error_name_the_fault_and_a_command_that_heals_it(tmp_path, verb: str, is_local: bool) -> None:
    quorate = Terminal(tmp_path)
    with LocalCluster.create(tmp_path, proxied=True) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready, timeout_s=PATIENCE_S)
        selection = () if is_local else ("--endpoints", cluster.endpoints)
        async with FaultInjector(cluster) as injector:
            for words in ["cut"] if verb == "cut" else [f"{verb} n1", f"{verb} n2"]:
                await injector.begin(parse(words), ttl_s=250)
            await until(lambda: quorate("status", *selection).code, "there is no leader", blocking=True)

            status = await asyncio.to_thread(quorate, "status", *selection)
            put = await asyncio.to_thread(quorate, "put", "a", "1", "--timeout", "2", *selection)

            for text in status.out, put.err:
                assert f"active ({verb} " in text and [] == [words for words in MISLEADING if words in text], text
            command = shlex.split(re.search(r"`quorate ([^`]*chaos heal[^`]*)`", put.err)[1])
            assert 0 == (await asyncio.to_thread(quorate, *command)).code
            healed = await asyncio.to_thread(quorate, "status", *selection)
            assert 0 == healed.code and "chaos heal" not in healed.out
