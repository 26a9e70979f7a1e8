"""docs/internals/writing-a-service.md is true: its service is installed, configured, called and followed on a real cluster as the page
says.
"""

import os
import tomllib

import aiohttp

from quorate import connect
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour, exported, steps, tour
from tests.support.packages import install

__all__ = ["tour"]


async def test_the_counter_of_the_page_works_as_shown(tour: Tour) -> None:
    text = page("docs/internals/writing-a-service.md")
    programs = {step.command: step.program for step in steps(text) if step.program}
    package, start = (block.body for block in blocks(text, "toml", "sh"))
    install(tour.folder, "counter", programs["counter.py"], tomllib.loads(package)["project"]["entry-points"])
    (tour.folder / "follow.py").write_text(programs["follow.py"], "utf-8")
    tour.environment["PYTHONPATH"] = os.pathsep.join(filter(None, (str(tour.folder), os.environ.get("PYTHONPATH"))))

    tour.environment.update(exported(tour.run(start)))
    for step in steps(text):
        if not step.program:
            assert step.output == tour.run(step.command), step.command
    async with connect(tour.environment["QUORATE_ENDPOINTS"]) as client:
        for invalid in (b"x", b"", b"\xff", b"9" * 4_300):  # `int` accepts the last one, but Python refuses to format the sum.
            assert (await client.group("counters").propose(invalid, timeout=5)).startswith(b"error: ")
        address = (await client.status()).http_address
    async with aiohttp.ClientSession(f"http://{address}") as http:
        async with http.get("/counter") as answer:
            assert {"total": 10, "unit": "apples"} == await answer.json()
        async with http.get("/metrics") as answer:
            assert 'quorate_keys{group="default"}' in (metrics := await answer.text())
            assert 'counter_total{group="counters"} 10.0' in metrics
