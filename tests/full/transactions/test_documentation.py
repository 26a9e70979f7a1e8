"""docs/reference/transactions-http-api.md is true: its requests are answered as shown, and its settings are accepted."""

import asyncio
import re
import subprocess

from tests.full.transactions.live_cluster import World
from tests.full.transactions.web_service import WebService
from tests.support.documentation.pages import page
from tests.support.documentation.tours import steps
from tests.support.waiting import until

PAGE = "docs/reference/transactions-http-api.md"
ID = re.compile(r"\b([0-9a-f]{32}|[0-9a-f]{12})\b")


async def test_the_requests_of_the_page_are_answered_as_it_says(world: World, stock: WebService) -> None:
    written, script = [], []
    for step in steps(page(PAGE)):
        written.append(step.output)
        # The transaction's id is that in the first answer, {"gid": "..., not the page's.
        command = re.sub(r"^GID=\w+$", "GID=${answer:9:32}", step.command)
        command = command.replace("localhost:7201", world.nodes[1]).replace("curl ", "curl -sS ")
        script.append(f'answer=$({command}); echo "$answer"' if step.output else command)
    process = await run("\n".join(script))

    assert [ID.sub("ID", output) for output in written if output] == ID.sub("ID", process).splitlines()
    # The confirmation follows the answer to the commit.
    await until(lambda: len(stock.calls) > 1, "the branch is confirmed", blocking=True)
    assert ["/reserve", "/reserve/confirm"] == [call.path for call in stock.calls]


async def run(script: str) -> str:
    done = await asyncio.to_thread(subprocess.run, ["bash", "-c", script], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout
