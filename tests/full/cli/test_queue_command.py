"""`quorate queue` shows a queue, and lists, requeues and discards its dead letters."""

import asyncio
import json
from pathlib import Path

from quorate import Queue, connect
from tests.support.cluster.processes import STEADY, running_cluster
from tests.support.primitives.jobs import fail
from tests.support.terminal import Terminal, succeeded
from tests.support.waiting import PATIENCE_S, until


async def bury(endpoints: str, *values: bytes) -> None:
    async with connect(endpoints, timeout=PATIENCE_S) as client:
        queue = Queue("mail", on=client, max_attempts=1, ttl=PATIENCE_S)
        for value in values:
            await queue.put(value)
            await fail(await queue.get(), "no \x1b[2J address")

        async def is_empty() -> bool:
            return not await queue.size()

        await until(is_empty)


def test_an_operator_lists_requeues_and_discards_dead_letters(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", settings=STEADY) as cluster:
        shell = Terminal(cluster.directory.path)
        asyncio.run(bury(cluster.endpoints, b"hello", b"\xff", b"third"))

        def document(*words: str):
            return json.loads(succeeded(shell("queue", *words, "--json")).out)

        first, second, third = document("dead", "mail")
        assert ("hello", 1, "/w==") == (first["value"], first["attempts"], second["value_base64"])
        assert [third] == document("dead", "mail", "--after", str(second["number"]))
        page = succeeded(shell("queue", "dead", "mail", "--limit", "1"))
        assert "ValueError: no \\x1b[2J address" in page.out
        assert f"--after {first['number']}" in page.err

        assert {"count": 1} == document("retry", "mail", str(first["number"]))
        assert (1, "0 dead letters requeued\n") == shell("queue", "retry", "mail", str(first["number"]))[:2]
        assert {"waiting": 1, "running": 0, "delayed": 0, "dead": 2} == document("stats", "mail")
        assert "2 dead letters dropped\n" == succeeded(shell("queue", "drop", "mail")).out
        assert "no dead letters\n" == succeeded(shell("queue", "dead", "mail")).out
        assert ["1", "0", "0", "0"] == succeeded(shell("queue", "stats", "mail")).out.split()[-4:]
