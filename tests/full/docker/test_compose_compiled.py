"""QUORATE_COMPILED switches the containers between the two builds, and their data stays."""

import json

import pytest

from tests.full.docker.compose import TEST_S, Compose, missing, remove_image
from tests.support.builds import BUILD_S_MAX

pytestmark = [pytest.mark.timeout(TEST_S + BUILD_S_MAX), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]


def test_one_variable_switches_the_build_and_no_image_has_a_compiler() -> None:
    compose = Compose()

    def switch(variables: str) -> list[str]:
        compose.shell(f"{variables} docker compose up --build --detach")
        compose.wait_healthy()
        assert "" == compose.run("exec", "-T", "n1", "bash", "-c", "command -v cc gcc mypyc || true")
        return [node["build"] for node in json.loads(compose.shell("quorate --compose status --json"))["nodes"]]

    try:
        assert ["compiled"] * 3 == switch("QUORATE_COMPILED=true")
        compose.shell("QUORATE_COMPILED=true quorate --compose put greeting hello")

        assert ["interpreted"] * 3 == switch("")
        assert "hello" == compose.shell("quorate --compose get greeting").strip()
    finally:
        compose.destroy()
        remove_image(compose.image)
