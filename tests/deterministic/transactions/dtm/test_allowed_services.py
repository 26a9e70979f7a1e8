"""A node calls only URLs within an allowed service, however a server might read them."""

import pytest

from quorate.errors import BadRequest
from quorate.transactions.node.allowed_services import AllowedServices, without_password

STORED = {"stock": "http://stock:8080/api", "refunds": "http://stock:8080/api/refunds", "bank": "http://old-bank"}
ALLOWED = AllowedServices({"bank": "https://Bank.example"}, lambda: STORED, None)


@pytest.mark.parametrize(
    ("url", "service", "called"),
    [
        ("http://stock:8080/api", "stock", "http://stock:8080/api"),
        ("HTTP://STOCK:8080/api/reserve?tenant=a%20b", "stock", "http://stock:8080/api/reserve?tenant=a%20b"),
        ("http://stock:8080/api/refunds/../reserve", "stock", "http://stock:8080/api/reserve"),
        ("http://stock:8080/api/refunds/7", "refunds", "http://stock:8080/api/refunds/7"),
        ("http://stock:8080/api/a..b", "stock", "http://stock:8080/api/a..b"),
        ("https://bank.example:443/pay", "bank", "https://bank.example/pay"),
    ],
)
def test_a_url_belongs_to_the_service_with_the_longest_path(url: str, service: str, called: str) -> None:
    assert (service, called) == tuple(map(str, ALLOWED.find(url)))


@pytest.mark.parametrize(
    "url",
    [
        *(f"http://stock:8080{path}" for path in ("", "/api2", "/API", "//api", "/api/../admin", "/api/%2e%2E/admin", "/api%2f../admin")),
        *(f"http://stock:8080/api/{path}admin" for path in ("..%2f", "..%5c", "..\\", "..;/", "%252e%252e/", "a/..%2f..%2f")),
        *("https://stock:8080/api", "http://stock/api", "http://stock:8081/api", "http://stock.evil:8080/api", "http://old-bank"),
        *("http://stock:8080@evil/api", "http://user:hunter2@stock:8080/api", "http://evil/?hunter2=http://stock:8080/api"),
        *("stock:8080/api", "//stock:8080/api", "file:///api", "topic://orders", "http://stock:99999/api", "http://[/api"),
        "http://stock:8080/api/" + "x" * 1_024,
    ],
)
def test_any_other_url_is_refused_without_showing_its_secrets(url: str) -> None:
    with pytest.raises(BadRequest) as refusal:
        ALLOWED.find(url)

    assert "hunter2" not in refusal.value.message


def test_a_listed_url_hides_its_credentials() -> None:
    assert ["http://***@a/b@c", "http://a/b@c"] == list(map(without_password, ["http://user:p@ss@a/b@c", "http://a/b@c"]))
