"""The requests on the pages about the HTTP API and about dtm are answered as shown."""

import asyncio
import re
import subprocess
import sys
from pathlib import Path

from quorate.cluster.local.ports import free_ports
from tests.full.transactions.dtm_bank import is_listening
from tests.full.transactions.live_cluster import World
from tests.full.transactions.web_service import WebService
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour, shape, steps, tour
from tests.support.waiting import until, wait_until

__all__ = ["tour"]

PAGE = "docs/reference/transactions-http-api.md"
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
ID = re.compile(r"\b([0-9a-f]{32}|[0-9a-f]{12})\b")


async def test_the_requests_of_the_page_are_answered_as_it_says(world: World, stock: WebService) -> None:
    written, script = [], []
    for step in steps(page(PAGE)):
        written.append(step.output.replace("stock", "depot"))  # The cluster has `stock` in its settings.
        # The transaction's id is that in the first answer, {"gid": "..., not the page's.
        command = re.sub(r"^GID=\w+$", "GID=${answer:9:32}", step.command)
        command = command.replace("localhost:7201", world.nodes[1]).replace("curl ", "curl -sS ").replace("stock", "depot")
        command = command.replace("10.0.0.8:8080", f"127.0.0.1:{world.port}")
        command = command.replace("quorate ", f"{sys.executable} -m quorate.cli.main --endpoints {world.cluster.endpoints} ")
        script.append(f'answer=$({command}); echo "$answer"' if step.output else command)
    process = await run("\n".join(script))

    assert [ID.sub("ID", output) for output in written if output] == ID.sub("ID", process).splitlines()
    # The confirmation follows the answer to the commit.
    await until(lambda: len(stock.calls) > 1, "the branch is confirmed", blocking=True)
    assert ["/reserve", "/reserve/confirm"] == [call.path for call in stock.calls]


def test_the_first_saga_of_the_dtm_guide_prints_what_the_page_shows(tour: Tour, tmp_path: Path) -> None:
    text = page("docs/guides/transactions/dtm.md").replace("8081", str(port := free_ports(1, tmp_path)[0]))
    (start, *others), [program], [calls] = steps(text), blocks(text, "javascript"), blocks(text, "text")
    tour.environment |= {"no_proxy": "*"}
    printed = tour.run(start.command, codes=[0])
    assert shape(start.output) == shape(printed)
    (shown, *_), (*_, actual) = ADDRESS.findall(start.output), ADDRESS.findall(printed)

    with subprocess.Popen(["node", "--input-type=module", "--eval", program.body], stdout=subprocess.PIPE, text=True) as bank:
        try:
            wait_until(lambda: is_listening(port))
            for step in others:
                assert step.output == tour.run(step.command.replace(shown, actual).replace("curl ", "curl -sS "), codes=[0])
        finally:
            bank.kill()
        assert calls.body == bank.stdout.read()


async def run(script: str) -> str:
    done = await asyncio.to_thread(subprocess.run, ["bash", "-c", script], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout
