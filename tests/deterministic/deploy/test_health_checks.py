"""Container health checks run every few seconds, so none of them may start a Python interpreter."""

import re

import pytest

from tests.support.paths import ROOT

COMMAND = re.compile(r"^HEALTHCHECK (?:.*\\\n)*.*|\btest: .*", re.MULTILINE)


@pytest.mark.parametrize("file", ["Dockerfile", "docker-compose.yml", "docker-compose.proxy.yml", "examples/shop/docker-compose.yml"])
def test_a_health_check_starts_no_interpreter(file: str) -> None:
    commands = COMMAND.findall((ROOT / file).read_text())

    assert commands
    assert [] == [command for command in commands if re.search(r"python|quorate", command)]
