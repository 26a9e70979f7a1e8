"""The section `[services.transactions]` of a node's configuration. Every node needs the same."""

from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, ConfigDict

from quorate.cluster.wire.tcp import checked_host
from quorate.errors import BadRequest
from quorate.transactions.resources import check_name


def _name(name: str) -> str:
    try:
        return check_name(name, "a service")
    except BadRequest as error:
        raise ValueError(str(error)) from None


def _address(address: str) -> str:
    try:
        url = urlsplit(address)
        is_usable = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0 and not (url.query or url.fragment)
    except ValueError:
        is_usable = False
    if not is_usable:
        raise ValueError('a service\'s address looks like "http://stock:8080" or "https://example.com/stock"')
    return address.rstrip("/")


class TransactionsSettings(BaseModel):
    """Who takes part over HTTP, and under which names this port is used."""

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)

    services: dict[Annotated[str, AfterValidator(_name)], Annotated[str, AfterValidator(_address)]] = {}
    """The services that can have branches, and where they are called. No other address is ever called."""
    hosts: tuple[Annotated[str, AfterValidator(checked_host)], ...] = ()
    """Further host names under which clients reach this node's HTTP port, for instance those of a load balancer."""
