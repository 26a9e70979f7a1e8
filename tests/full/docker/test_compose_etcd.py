"""docker-compose.etcd.yml serves etcd's API to clients on the host, on every node."""

from collections.abc import Iterator

import httpx
import pytest

from quorate.sync import connect
from tests.full.docker.compose import NODES, TEST_S, Compose, missing
from tests.support.etcd.servers import Etcdctl

pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]


@pytest.fixture
def compose(image: str) -> Iterator[Compose]:
    compose = Compose(image=image, override="docker-compose.etcd.yml")
    try:
        compose.up()
        yield compose
    finally:
        compose.destroy()


def test_every_node_takes_writes_and_lists_the_addresses_that_the_host_reaches(compose: Compose) -> None:
    for name, endpoint in zip(NODES, compose.etcd_endpoints, strict=True):
        etcdctl = Etcdctl(endpoint)
        etcdctl("put", f"written/{name}", "hello")

        listed = {member["name"]: member["clientURLs"] for member in etcdctl.json("member", "list")["members"]}
        assert {node: [f"http://{address}"] for node, address in zip(NODES, compose.etcd_endpoints, strict=True)} == listed
        assert "true" == httpx.get(f"http://{endpoint}/health", trust_env=False).json()["health"]

    with connect(compose.endpoints, timeout=30) as client:
        assert [b"hello"] * 3 == [client.get(f"written/{name}").value for name in NODES]
