"""The compose file of the release before this one, unchanged, while its image is exchanged node by node."""

import asyncio
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.full.docker.compose import NODES, TEST_S, Compose, missing, remove_image
from tests.support.older_release import extract_older_release
from tests.support.paths import ROOT
from tests.support.terminal import Terminal
from tests.support.workload import Workload

pytestmark = [
    pytest.mark.timeout(TEST_S),
    pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}"),
]


@pytest.mark.exhaustive
async def test_a_cluster_is_upgraded_to_this_image_and_downgraded_under_load(image: str, tmp_path: Path) -> None:
    extract_older_release(tmp_path / "older")
    with (tmp_path / "older/Dockerfile").open("a") as older:  # its own health check times out on a busy machine
        older.write(re.findall(r"^HEALTHCHECK .*\n.*\n", (ROOT / "Dockerfile").read_text(), re.MULTILINE)[0])
    compose = Compose(str(tmp_path / "older/docker-compose.yml"))

    async def states_with(image: str) -> set[str]:
        for name in NODES:
            await asyncio.to_thread(compose.replace, name, image)
            await load.progress(50)
        status = await asyncio.to_thread(Terminal(tmp_path).json, "upgrade", "status", "--endpoints", ",".join(compose.endpoints))
        return {member["state"] for member in status["members"]}

    with ExitStack() as ending:
        ending.callback(remove_image, compose.image)
        ending.callback(compose.destroy)
        compose.build()
        compose.up()
        async with Workload(compose.endpoints, writers=2, readers=1) as load:
            assert {"may go back"} == await states_with(image)
            assert {"older release"} == await states_with(compose.image)
            assert load.writers == len(load.counters), "a write failed"

        assert [] == await load.verify()
