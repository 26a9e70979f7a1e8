"""Network addresses and lists of endpoints. Only their form is checked: no name is resolved, and nothing is dialled."""

import re
import socket
from collections.abc import Iterable
from typing import NamedTuple

from quorate.inputs.values import split_list

PORT_MAX = 65_535
NAME_LENGTH_MAX = 253
"""Of a DNS name (RFC 1035, section 2.3.4)."""
EXAMPLE = 'write "host:port", for example "127.0.0.1:7001"'
PLAIN_SCHEMES = ("http", "tcp", "quorate")
TLS_SCHEMES = ("https", "tls")

_NAME = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?")


class Endpoint(NamedTuple):
    """The address of a node as a client was given it."""

    host: str
    port: int
    needs_tls: bool = False
    """True after `https://`: the client must not use plain text."""


def address(text: str, *, listening: bool = False) -> tuple[str, int]:
    """Reads one "host:port" or "[IPv6]:port". Only an address for `listening` may leave out the host or have port 0."""
    bare = text.strip()
    shown = f"{bare!r:.100}"
    if re.search(r"[${}<>]|%\w+%", bare):
        raise ValueError(f"{shown} contains a variable or placeholder that was not filled in")
    if len(split_list(bare)) > 1:
        raise ValueError(f"{shown} contains a space or a separator; give exactly one address")
    if "://" in bare:
        raise ValueError(f"{shown} is a URL; leave out the scheme and {EXAMPLE}")
    host, colon, port = bare.rpartition(":")
    if not colon or bare.endswith("]") or not (host or listening):
        raise ValueError(f"{shown} lacks a host or a port: {EXAMPLE}")
    lowest = 0 if listening else 1
    if not re.fullmatch(r"[0-9]{1,5}", port) or not lowest <= int(port) <= PORT_MAX:
        raise ValueError(f"{shown}: the port is a number from {lowest} to {PORT_MAX}, not {port!r:.20}")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f'{shown}: write an IPv6 address in brackets, "[::1]:7001"')
    if host and not is_host(host):
        raise ValueError(f"{shown}: {host!r:.80} is neither a host name nor an IP address")
    return host or "0.0.0.0", int(port)


def endpoints(given: str | Iterable[str]) -> list[Endpoint]:
    """Reads addresses that are separated by commas, semicolons, spaces or line ends. Each may have a scheme and a trailing slash."""
    found: list[Endpoint] = []
    for part in [given] if isinstance(given, str) else given:
        if not isinstance(part, str):
            raise ValueError(f'an endpoint is a text "host:port", not {part!r:.100}')
        found += map(endpoint, split_list(part))
    return found


def endpoint(text: str) -> Endpoint:
    """Reads one address, which may have a scheme, a trailing slash, and the quotes that an environment file leaves in place."""
    scheme, _, rest = text.strip().strip("\"'").rpartition("://")
    if "@" in rest:  # The error must not quote a password.
        raise ValueError("an endpoint cannot contain a user or a password; give them as credentials")
    if scheme and scheme.lower() not in (*PLAIN_SCHEMES, *TLS_SCHEMES):
        raise ValueError(f"endpoint {text!r:.100}: leave out the scheme and {EXAMPLE}")
    if "/" in rest.rstrip("/"):
        raise ValueError(f"endpoint {text!r:.100}: leave out the path and {EXAMPLE}")
    try:
        return Endpoint(*address(rest.rstrip("/")), needs_tls=scheme.lower() in TLS_SCHEMES)
    except ValueError as error:
        raise ValueError(f"endpoint {error}") from None


def is_host(host: str) -> bool:
    """Whether the text has the form of a host name or an IP address."""
    # A name never ends in a number (RFC 1123, section 2.1), so "10.0.0.256" is a mistyped address.
    if ":" not in host and not host.rstrip(".").rpartition(".")[2].isdecimal():
        return len(host) <= NAME_LENGTH_MAX and _NAME.fullmatch(host) is not None
    try:
        return bool(socket.inet_pton(socket.AF_INET6, host.partition("%")[0]) if ":" in host else socket.inet_aton(host))
    except (OSError, ValueError):
        return False
