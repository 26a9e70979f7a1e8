"""Properties of the deployment files whose effects tests/full/deploy and tests/full/docker show."""

import pytest
import yaml

from tests.support.paths import ROOT


@pytest.mark.parametrize("file", ["docker-compose.yml", "docker-compose.proxy.yml", "examples/shop/docker-compose.yml"])
def test_exactly_one_service_builds_each_image(file: str) -> None:
    services = yaml.safe_load((ROOT / file).read_text())["services"].values()

    assert sorted({each["image"] for each in services}) == sorted(each["image"] for each in services if "build" in each)


def test_kubernetes_does_not_delete_pods_for_an_update() -> None:
    [pods] = [each for each in yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text()) if each["kind"] == "StatefulSet"]

    assert "OnDelete" == pods["spec"]["updateStrategy"]["type"]
