"""The `[services.transactions]` section of a node's configuration. It must be the same on every node."""

from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, BaseModel, ConfigDict

from quorate.cluster.wire.tcp import checked_host
from quorate.errors import BadRequest
from quorate.transactions.model.resources import check_name


def _name(name: str) -> str:
    try:
        return check_name(name, "service")
    except BadRequest as error:
        raise ValueError(str(error)) from None


def _address(address: str) -> str:
    try:
        url = urlsplit(address)
        is_usable = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0 and not (url.query or url.fragment)
    except ValueError:
        is_usable = False
    if not is_usable:
        raise ValueError('a service address must be a URL such as "http://stock:8080" or "https://example.com/stock"')
    return address.rstrip("/")


class TransactionsSettings(BaseModel):
    """The coordinator's settings: the HTTP services that take part in transactions, and the host names of this node's HTTP port."""

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)

    services: dict[Annotated[str, AfterValidator(_name)], Annotated[str, AfterValidator(_address)]] = {}
    """The base URL of each service that can have branches. The nodes never call any other address."""
    hosts: tuple[Annotated[str, AfterValidator(checked_host)], ...] = ()
    """Additional host names under which clients reach this node's HTTP port, such as those of a load balancer."""
