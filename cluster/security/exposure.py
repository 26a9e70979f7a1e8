"""The rule for every listener: no port serves other machines without authentication and encryption, unless `insecure` is set.

Nodes, gossip members, the DNS server and the fault proxy check their addresses here before they open a socket or change a file.
"""

from collections.abc import Mapping
from ipaddress import ip_address

from quorate.cluster.wire.tcp import split_address
from quorate.errors import BadRequest


def is_loopback(address: str) -> bool:
    """Returns whether the address is reachable only from this machine. The only host name that qualifies is `localhost`."""
    host, _ = split_address(address)
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def check_listeners(listeners: Mapping[str, str], *, insecure: bool, harm: str, remedy: str) -> None:
    """Raises BadRequest if other machines could reach one of these unprotected listeners, unless `insecure` is set.

    `listeners` maps the names of settings to addresses. `harm` says what a caller could do, and `remedy` how to set `insecure`.
    """
    for setting, address in listeners.items():
        if not (insecure or is_loopback(address)):
            raise BadRequest(f"{setting} = {address} would let other machines {harm}; listen on 127.0.0.1, or {remedy}")
