"""Parses network addresses and lists of endpoints. Only the syntax is checked, without resolving names or opening connections."""

import re
import socket
from collections.abc import Iterable
from typing import NamedTuple

from quorate.inputs.values import split_list

PORT_MAX = 65_535
NAME_LENGTH_MAX = 253
"""The maximum length of a DNS name (RFC 1035, section 2.3.4)."""
EXAMPLE = 'write "host:port", for example "127.0.0.1:7001"'
PLAIN_SCHEMES = ("http", "tcp", "quorate")
TLS_SCHEMES = ("https", "tls")

_NAME = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?")


class Endpoint(NamedTuple):
    """The address of a node, as given to a client."""

    host: str
    port: int
    needs_tls: bool = False
    """True if the endpoint has a TLS scheme such as `https://`. The client must not connect to such an endpoint in plaintext."""


def address(text: str, *, listening: bool = False) -> tuple[str, int]:
    """Parses one "host:port" or "[IPv6]:port" address. An empty host and port 0 are accepted only if `listening` is true."""
    bare = text.strip()
    shown = f"{bare!r:.100}"
    if re.search(r"[${}<>]|%\w+%", bare):
        raise ValueError(f"{shown} contains an unexpanded variable or placeholder")
    if len(split_list(bare)) > 1:
        raise ValueError(f"{shown} contains a space or a separator; specify exactly one address")
    if "://" in bare:
        raise ValueError(f"{shown} is a URL; omit the scheme and {EXAMPLE}")
    host, colon, port = bare.rpartition(":")
    if not colon or bare.endswith("]") or not (host or listening):
        raise ValueError(f"{shown} is missing a host or a port; {EXAMPLE}")
    lowest = 0 if listening else 1
    if not re.fullmatch(r"[0-9]{1,5}", port) or not lowest <= int(port) <= PORT_MAX:
        raise ValueError(f"{shown} has an invalid port: the port must be a number from {lowest} to {PORT_MAX}, got {port!r:.20}")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f'{shown} has more than one colon; an IPv6 address must be in brackets, as in "[::1]:7001"')
    if host and not is_host(host):
        raise ValueError(f"{shown} has an invalid host: {host!r:.80} is neither a host name nor an IP address")
    return host or "0.0.0.0", int(port)


def endpoints(given: str | Iterable[str]) -> list[Endpoint]:
    """Parses addresses separated by commas, semicolons, spaces or newlines. Each address may have a scheme and a trailing slash."""
    found: list[Endpoint] = []
    for part in [given] if isinstance(given, str) else given:
        if not isinstance(part, str):
            raise ValueError(f'an endpoint must be a string of the form "host:port", got {part!r:.100}')
        found += map(endpoint, split_list(part))
    return found


def endpoint(text: str) -> Endpoint:
    """Parses one endpoint. A scheme, a trailing slash, and surrounding quotes left over from an environment file are all accepted."""
    scheme, _, rest = text.strip().strip("\"'").rpartition("://")
    if "@" in rest:  # The error message must not contain a password.
        raise ValueError("an endpoint must not contain a user name or a password; pass them as credentials")
    if scheme and scheme.lower() not in (*PLAIN_SCHEMES, *TLS_SCHEMES):
        raise ValueError(f"endpoint {text!r:.100} has an unsupported scheme; omit the scheme and {EXAMPLE}")
    if "/" in rest.rstrip("/"):
        raise ValueError(f"endpoint {text!r:.100} contains a path; omit the path and {EXAMPLE}")
    try:
        return Endpoint(*address(rest.rstrip("/")), needs_tls=scheme.lower() in TLS_SCHEMES)
    except ValueError as error:
        raise ValueError(f"endpoint {error}") from None


def is_host(host: str) -> bool:
    """Returns True if the text is a syntactically valid host name or IP address."""
    # A host name never ends in a numeric label (RFC 1123, section 2.1), so "10.0.0.256" is a mistyped IP address.
    if ":" not in host and not host.rstrip(".").rpartition(".")[2].isdecimal():
        return len(host) <= NAME_LENGTH_MAX and _NAME.fullmatch(host) is not None
    try:
        return bool(socket.inet_pton(socket.AF_INET6, host.partition("%")[0]) if ":" in host else socket.inet_aton(host))
    except OSError, ValueError:
        return False
