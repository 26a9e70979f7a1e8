"""The example shop: each of its containers is killed while customers order in every way, and every order stays atomic."""

import json
import subprocess
import urllib.request
from collections.abc import Iterator

import pytest

from tests.full.docker.compose import TEST_S, Compose, missing

PARTS = ("shop", "warehouse", "bank", "courier", "postgresql", "mariadb", "rabbitmq", "n1")

pytestmark = [
    pytest.mark.timeout(TEST_S),
    pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}"),
]


@pytest.fixture
def compose() -> Iterator[Compose]:
    """The example's images are kept, as they are for a user, because the database image takes a minute to build."""
    compose = Compose("examples/shop/docker-compose.yml", PARTS)
    try:
        compose.build("shop", "postgresql")
        compose.up()
        yield compose
    finally:
        compose.destroy()


def docker(*arguments: str) -> str:
    return subprocess.run(
        ["docker", *arguments], check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=180
    ).stdout


def wait_for_orders(compose: Compose) -> None:
    """Waits until the number of orders has grown in every mode."""
    before: dict[str, int] = {}

    def has_more() -> bool:
        nonlocal before
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{compose.control}/orders", timeout=10) as answer:
                orders = {way: len(of_way) for way, of_way in json.load(answer).items()}
        except OSError:
            orders = {}
        before = before or orders
        return bool(orders) and all(count > before[way] for way, count in orders.items())

    compose.wait_until(has_more, "further orders of every way")


def test_each_order_is_atomic_whichever_container_is_killed(compose: Compose) -> None:
    customers = f"{compose.project}-customers"
    compose.run("run", "--detach", "--name", customers, "customers", "--seconds", "3600")
    wait_for_orders(compose)
    for part in PARTS:
        compose.kill(part)
        compose.run("start", part)
        wait_for_orders(compose)
    compose.wait_healthy()  # orders continue without the broker, but their messages can only arrive once it is back
    docker("kill", "--signal", "INT", customers)
    code = docker("wait", customers)
    table = docker("logs", customers)

    assert "0" == code.strip(), table
    assert 8 == table.count("right"), table
