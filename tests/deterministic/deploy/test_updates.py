"""Properties of the deployment files whose effects tests/full/deploy and tests/full/docker show."""

import json
import re
import tomllib
from itertools import permutations

import pytest
import yaml

from tests.support.paths import ROOT


@pytest.mark.parametrize("file", ["docker-compose.yml", "docker-compose.proxy.yml", "examples/shop/docker-compose.yml"])
def test_exactly_one_service_builds_each_image(file: str) -> None:
    services = yaml.safe_load((ROOT / file).read_text())["services"].values()
    own = {each["image"] for each in services if "quorate" in each["image"]}

    assert sorted(own) == sorted(each["image"] for each in services if "build" in each)


@pytest.mark.parametrize("file", ["docker-compose.yml", "docker-compose.proxy.yml"])
def test_compose_routes_every_link_through_the_proxy_and_exposes_neither_ports_nor_docker(file: str) -> None:
    services = yaml.safe_load((ROOT / file).read_text())["services"]
    links = tomllib.loads((ROOT / "docker-compose.proxy.toml").read_text())["links"]

    for source, destination in permutations(("n1", "n2", "n3"), 2):
        routes = json.loads(services[source]["environment"]["QUORATE_ROUTES"])
        assert links[f"{source}>{destination}"].replace("0.0.0.0", "proxy") == routes[destination]
    assert {"127.0.0.1"} == {port.partition(":")[0] for each in services.values() for port in each.get("ports", ())}
    assert "docker.sock" not in str(services)


@pytest.mark.parametrize("file", ["docker-compose.yml", "docker-compose.proxy.yml"])
def test_no_container_gets_an_anonymous_volume(file: str) -> None:
    project = yaml.safe_load((ROOT / file).read_text())
    [path] = re.findall(r"^VOLUME (.+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
    named = {f"{volume}:{path}" for volume in project["volumes"]}

    assert [] == [name for name, service in project["services"].items() if named.isdisjoint(service.get("volumes", ()))]
