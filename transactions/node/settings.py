"""The `[services.transactions]` section of a node's configuration. It must be the same on every node."""

from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict
lazy from yarl import URL

from quorate.cluster.wire.tcp import checked_host
from quorate.errors import BadRequest
from quorate.transactions.model.resources import check_name
from quorate.transactions.node.allowed_services import URL_LENGTH_MAX, without_password


def _name(name: str) -> str:
    try:
        return check_name(name, "service")
    except BadRequest as error:
        raise ValueError(str(error)) from None


def checked_address(address: str) -> str:
    """Returns the base URL of a service without a trailing slash. Raises ValueError if it is unusable."""
    try:
        url = URL(address)
        is_usable = url.scheme in ("http", "https") and bool(url.host and url.port) and not (url.query_string or url.fragment)
    except ValueError:
        is_usable = False
    if not is_usable or len(address) > URL_LENGTH_MAX or not address.isprintable():
        raise ValueError(
            'a service address must be a URL such as "http://stock:8080" or "https://example.com/stock", with a valid port and without a '
            f"query, got {without_password(address).partition('?')[0]!r:.100}"
        )
    return address.rstrip("/")


class TransactionsSettings(BaseModel):
    """The coordinator's settings: the HTTP services that take part in transactions, and the host names of this node's HTTP port."""

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)

    services: dict[Annotated[str, AfterValidator(_name)], Annotated[str, AfterValidator(checked_address)]] = {}
    """The base URLs of services that the nodes may call, besides those that `quorate transactions allow` has stored."""
    hosts: tuple[Annotated[str, AfterValidator(checked_host)], ...] = ()
    """Additional host names under which clients reach this node's HTTP port, such as those of a load balancer."""
