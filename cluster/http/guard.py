"""Which HTTP requests are served: those under a name of this node, not from another site's page, and by a user with the right.

A browser sends requests for any page that it shows. It says in `Origin` whose page that is, and in `Host` the name that the page used,
which its owner may have made to point here (DNS rebinding). Other sites cannot send `application/json` without asking first.
"""

import re
from base64 import b64decode
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit

from quorate.cluster.http.caller import HttpCaller
from quorate.cluster.security.access.audit import Request
from quorate.cluster.security.access.control import AccessControl, Login
from quorate.cluster.security.tls.names import certificate_of, covers
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.needs import OPERATOR, Permission
from quorate.errors import Forbidden

if TYPE_CHECKING:
    from aiohttp import web

PROBES = ("/health", "/ready")
"""Served to anybody, under any name, with or without TLS: those who restart nodes and balance load have no credentials."""
METRICS = "/metrics"
LOCAL = "localhost"
HOW_TO_LOG_IN = (
    "this needs a user: show a certificate, or send `Authorization: Bearer TOKEN`, or a user and its password; "
    "in a browser's login dialog, a token is the password of an empty user name"
)
PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
_HOST = re.compile(r"(?:\[(?P<six>[0-9A-Fa-f:.]+)\]|(?P<name>[A-Za-z0-9._-]+))(?::\d{1,5})?")


class NotAllowed(Exception):
    """With the status and the reason to answer."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class HttpGuard:
    """The defaults are those of a node without TLS and users."""

    configured_hosts: Collection[str] = ()
    """Names from the settings, also of sites whose pages may ask."""
    own_hosts: Callable[[], Collection[str]] = tuple
    """Names and addresses of this cluster's nodes."""
    tls: NodeTls | None = None
    access: AccessControl | None = None
    needs: Callable[[str, str], Iterable[Permission]] = lambda method, path: OPERATOR
    """Of a route, by its path as it was declared."""
    show_keys: Literal["auto", "always", "never"] = "auto"
    client_hosts: Callable[[], Collection[str]] = tuple
    """The IP addresses at which the client port listens."""

    @property
    def requires_users(self) -> bool:
        return self.access is not None and self.access.is_required

    async def check(self, request: "web.Request", path: str | None) -> HttpCaller | None:
        """Raises NotAllowed or a QuorateError unless the request may be served, and returns the caller of a service's route.

        `path` is the route's path as it was declared, or None if no route matches."""
        if path in PROBES:
            return None
        if self.tls is not None and self.tls.is_required and not request.secure:
            raise NotAllowed(400, "this port speaks TLS: ask with https://")
        if path != METRICS or self.requires_users:
            self._check_host(request)
        if path is None or path == METRICS:
            return None
        if request.method not in ("GET", "HEAD"):
            self._check_change(request)
        login = Login() if self.access is None else await self._check_user(self.access, request, path)
        asked = Request(login.user, request.remote or "", f"{request.method} {path}")
        hidden = self._why_keys_hidden(request)
        return HttpCaller(asked, self.access, has_secret=bool(login.secret), why_keys_hidden=hidden, is_navigation=is_navigation(request))

    def _why_keys_hidden(self, request: "web.Request") -> str:
        """Returns why this caller must not see keys, whatever its rights, or "" if it may.

        The HTTP port is often open to more machines than the client port, also by firewall rules that a node cannot see."""
        if self.show_keys == "never":
            return 'keys and locks are not shown at this port, because http.show_keys is "never"'
        if self.show_keys == "always" or _is_local(request):
            return ""
        cure = 'Open the page on the machine of the node or through an SSH tunnel, or set http.show_keys = "always"'
        if not self.requires_users:
            return f'keys and locks are not shown to other machines unless access.mode is "required". {cure}'
        here = _local_address(request)
        listening = [host for host in map(_address, self.client_hosts()) if host is not None and not host.is_loopback]
        if not any(host == here or host.is_unspecified for host in listening):
            return f"keys and locks are not shown at an address at which the client port does not listen. {cure}"
        return ""

    def _check_host(self, request: "web.Request") -> None:
        asked, host = request.headers.get("Host", ""), _host_of(request)
        if not (host == LOCAL or host in self.configured_hosts or _is_this_machine(host, request) or covers(self.own_hosts(), host)):
            raise self._refused(request, f"host {asked!r:.100} is not known here: add it to http.hosts in the nodes' configuration")

    def _check_change(self, request: "web.Request") -> None:
        origin = request.headers.get("Origin")
        if origin is not None and not _is_own_page(origin, request.host, self.configured_hosts):
            raise self._refused(request, f"pages of {origin!r:.100} may not change anything here: add its host to http.hosts")
        if request.method == "POST" and request.content_type != "application/json":
            raise NotAllowed(415, "send JSON, with the header Content-Type: application/json")

    def _refused(self, request: "web.Request", reason: str) -> NotAllowed:
        """Before its user is known. The path is the caller's own text, and is not recorded."""
        if self.access is not None:
            self.access.audit.refused(Request("", request.remote or "", "HTTP"), reason)
        return NotAllowed(403, reason)

    async def _check_user(self, access: AccessControl, request: "web.Request", path: str) -> Login:
        login = access.login_by_certificate(certificate_of(request.transport) if request.transport is not None else None)
        asked = Request(login.user, request.remote or "", f"{request.method} {path}")
        user, secret = _secret_in(request.headers.get("Authorization", ""))
        try:
            if secret:
                login = await access.log_in(asked, login, user, secret)
            principal = access.judge(asked._replace(user=login.user), self.needs(request.method, path))
        except Forbidden as error:
            if login.user:
                raise
            raise NotAllowed(401, error.message if secret else HOW_TO_LOG_IN) from None
        if principal is not None and principal.user.rate_max:
            principal.count_request(access.now_ms())
        return login


def is_navigation(request: "web.Request") -> bool:
    """Returns whether a browser will display the answer as a page. Browsers say so only over HTTPS and to localhost."""
    return request.headers.get("Sec-Fetch-Mode") == "navigate"


def _secret_in(authorization: str) -> tuple[str, str]:
    """A user and its password (RFC 7617), or no user and a token (RFC 6750); empty if there is neither."""
    scheme, _, given = authorization.partition(" ")
    if scheme.lower() != "basic":
        return "", given.strip() if scheme.lower() == "bearer" else ""
    try:
        user, _, password = b64decode(given).decode().partition(":")
    except ValueError:
        return "", ""
    return user, password


def _is_own_page(origin: str, asked: str, configured: Collection[str]) -> bool:
    try:
        site = urlsplit(origin)
        host = site.hostname or ""
    except ValueError:
        return False
    return site.scheme in ("http", "https") and (site.netloc.lower() == asked.lower() or host in configured)


def _host_of(request: "web.Request") -> str:
    found = _HOST.fullmatch(request.headers.get("Host", ""))
    return (found["six"] or found["name"]).lower() if found else ""


def _address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host.partition("%")[0])
    except ValueError:
        return None


def _local_address(request: "web.Request") -> IPv4Address | IPv6Address | None:
    """Returns the address at which the request arrived."""
    here = request.transport.get_extra_info("sockname") if request.transport is not None else None
    return None if here is None else _address(here[0])


def _is_this_machine(host: str, request: "web.Request") -> bool:
    """The address at which the request arrived, or loopback."""
    address = _address(host)
    return address is not None and (address.is_loopback or address == _local_address(request))


def _is_local(request: "web.Request") -> bool:
    """Returns whether the request was made on this machine, and not passed on by a reverse proxy that runs here."""
    remote, host = _address(request.remote or ""), _host_of(request)
    if remote is None or not (remote.is_loopback or remote == _local_address(request)):
        return False
    return (host == LOCAL or _is_this_machine(host, request)) and not any(header in request.headers for header in PROXY_HEADERS)
