"""docker-compose.dtm.yml serves dtm's protocol to clients on the host, on every node."""

import os
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local.ports import free_ports
from tests.full.docker.compose import TEST_S, Compose, missing

pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]


def test_a_transaction_can_use_each_node_in_turn(image: str) -> None:
    compose, ports = Compose(image=image, override="docker-compose.dtm.yml"), free_ports(3, Path(f"/proc/{os.getpid()}"))
    compose.environment |= {f"QUORATE_DTM_PORT_{number}": str(port) for number, port in enumerate(ports, 1)}
    first, second, third = (f"http://127.0.0.1:{port}/api/dtmsvr" for port in ports)
    try:
        compose.up()
        with httpx.Client(trust_env=False, timeout=60) as client:
            for url in f"{first}/prepare", f"{second}/submit":
                client.post(url, json={"gid": "7", "trans_type": "tcc", "wait_result": True}).raise_for_status()

            assert "succeed" == client.get(f"{third}/query?gid=7").json()["transaction"]["status"]
    finally:
        compose.destroy()
