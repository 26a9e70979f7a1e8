"""Decides which HTTP requests are served.

A request must use a known host name, must not be cross-site, and must come from an authorized user. Where users are optional,
only the probes and metrics are served beyond the loopback interface, unless `insecure` is set.

These checks matter because a browser sends requests on behalf of any page that it displays. The `Origin` header identifies that page's
site. The `Host` header contains the host name that the page used, and an attacker could have pointed that name at this node (DNS
rebinding). Other sites cannot send `application/json` without a CORS preflight request.
"""

import re
from asyncio import BaseTransport
from base64 import b64decode
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Literal
from urllib.parse import urlsplit

lazy from aiohttp import web

from quorate.cluster.http.caller import HttpCaller
from quorate.cluster.security.access.audit import Request
from quorate.cluster.security.access.control import AccessControl, Login
from quorate.cluster.security.tls.names import certificate_of, covers
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.permissions import OPERATOR, Permission
from quorate.errors import Forbidden

PROBES = ("/health", "/ready")
"""The paths that are served to anyone, under any host name, with or without TLS.

They are open because process supervisors and load balancers have no credentials.
"""
METRICS = "/metrics"
LOCAL = "localhost"
READING = ("GET", "HEAD")
HOW_TO_LOG_IN = (
    "authentication required: present a client certificate, or send `Authorization: Bearer TOKEN` or a user name and password; "
    "in a browser's login dialog, leave the user name empty and enter the token as the password"
)
ONLY_ON_LOOPBACK = (
    "without access control, this address serves only /health, /ready and /metrics; use the node's loopback interface, require TLS "
    "and access control (docs/operations/security.md), or set insecure = true if only trusted machines can reach the port"
)
PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
_HOST = re.compile(r"(?:\[(?P<six>[0-9A-Fa-f:.]+)\]|(?P<name>[A-Za-z0-9._-]+))(?::\d{1,5})?")


class NotAllowed(Exception):
    """Raised to reject an HTTP request with the given status code and message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class HttpGuard:
    """Checks HTTP requests before they are served. The defaults describe a node without TLS or users."""

    configured_hosts: Collection[str] = ()
    """The host names listed in the `http.hosts` setting. Pages from these hosts are also allowed to send cross-origin requests."""
    own_hosts: Callable[[], Collection[str]] = tuple
    """Returns the names and addresses of this cluster's nodes."""
    tls: NodeTls | None = None
    access: AccessControl | None = None
    needs: Callable[[str, str], Iterable[Permission]] = lambda method, path: OPERATOR
    """Returns the permissions that a route requires, given the route's HTTP method and path pattern."""
    show_keys: Literal["auto", "always", "never"] = "auto"
    client_hosts: Callable[[], Collection[str]] = tuple
    """Returns the IP addresses that the client port listens on."""
    insecure: bool = False
    hosts_setting: str = "http.hosts in the nodes' configuration"
    """The setting of `configured_hosts`, as error messages name it."""
    default_user: str = ""
    """The user of the requests that have no credentials."""

    @property
    def requires_users(self) -> bool:
        return self.access is not None and self.access.is_required

    async def check(self, request: web.BaseRequest, path: str | None) -> HttpCaller | None:
        """Checks that the request is allowed, and raises `NotAllowed` or a `QuorateError` if it is not.

        `path` is the path pattern of the matching route, or None if no route matches. Returns the caller if the route belongs to a service,
        and None otherwise.
        """
        if path in PROBES:
            return None
        if self.tls is not None and self.tls.is_required and not request.secure:
            raise NotAllowed(400, "this port requires TLS; use https://")
        if path != METRICS or self.requires_users:
            self._check_host(request)
        if path is None or path == METRICS:
            return None
        if not self.requires_users:
            self._check_exposure(request)
        if request.method not in READING:
            self._check_change(request)
        login = Login() if self.access is None else await self._check_user(self.access, request, path)
        asked = Request(login.user, request.remote or "", f"{request.method} {path}")
        hidden = self._keys_hidden_reason(request)
        return HttpCaller(
            asked, self.access, has_secret=bool(login.secret), keys_hidden_reason=hidden, is_navigation=is_navigation(request)
        )

    def check_site(self, request: web.BaseRequest) -> None:
        """Raises `NotAllowed` if a page of another site may have sent the request. This is the whole check of a server without users."""
        self._check_host(request)
        if request.method not in READING:
            self._check_origin(request)

    def _check_exposure(self, request: web.BaseRequest) -> None:
        """Checks the address at which the request arrived. The caller's address would not do, because container runtimes rewrite it."""
        here = _local_address(request.transport)
        if not (self.insecure or (here is not None and here.is_loopback)):
            raise self._refused(request, ONLY_ON_LOOPBACK)

    def _keys_hidden_reason(self, request: web.BaseRequest) -> str:
        """Returns the reason why keys must be hidden from this request regardless of permissions, or an empty string if keys can be shown.

        The HTTP port must not expose keys to machines that cannot reach the client port. Firewalls often allow more machines to reach the
        HTTP port than the client port, and the node cannot see the firewall rules.
        """
        if self.show_keys == "never":
            return 'keys and locks are not shown on this port, because http.show_keys is "never"'
        if self.show_keys == "always" or _is_local(request):
            return ""
        remedy = 'Open the page on the same machine as the node or through an SSH tunnel, or set http.show_keys = "always"'
        if not self.requires_users:
            return f'keys and locks are not shown to other machines unless access.mode is "required". {remedy}'
        here = _local_address(request.transport)
        listening = [host for host in map(_address, self.client_hosts()) if host is not None and not host.is_loopback]
        if not any(host == here or host.is_unspecified for host in listening):
            return f"keys and locks are not shown on an address that the client port does not listen on. {remedy}"
        return ""

    def is_known_host(self, host_header: str, transport: BaseTransport | None) -> bool:
        """Returns whether a `Host` header that arrived on `transport` names this node or its cluster."""
        host = _host_of(host_header)
        return host == LOCAL or host in self.configured_hosts or _is_this_machine(host, transport) or covers(self.own_hosts(), host)

    def _check_host(self, request: web.BaseRequest) -> None:
        asked = request.headers.get("Host", "")
        if not self.is_known_host(asked, request.transport):
            raise self._refused(request, f"unknown host {asked!r:.100} in the Host header; add it to {self.hosts_setting}")

    def _check_origin(self, request: web.BaseRequest) -> None:
        origin = request.headers.get("Origin")
        if origin is not None and not _is_allowed_origin(origin, request.host, self.configured_hosts):
            raise self._refused(
                request,
                f"web pages from the origin {origin!r:.100} are not allowed to make changes; to allow them, add the origin's host "
                f"to {self.hosts_setting}",
            )

    def _check_change(self, request: web.BaseRequest) -> None:
        self._check_origin(request)
        if request.method == "POST" and request.content_type != "application/json":
            raise NotAllowed(415, "the request body must be JSON, with the header Content-Type: application/json")

    def _refused(self, request: web.BaseRequest, reason: str) -> NotAllowed:
        """Writes an audit record for a request that is rejected before authentication, and returns the error to raise.

        The request's path is untrusted input and is not recorded.
        """
        if self.access is not None:
            self.access.audit.refused(Request("", request.remote or "", "HTTP"), reason)
        return NotAllowed(403, reason)

    async def _check_user(self, access: AccessControl, request: web.BaseRequest, path: str) -> Login:
        login = access.login_by_certificate(certificate_of(request.transport) if request.transport is not None else None)
        asked = Request(login.user, request.remote or "", f"{request.method} {path}")
        user, secret = _parse_authorization(request.headers.get("Authorization", ""))
        try:
            if secret:
                login = await access.log_in(asked, login, user, secret)
            elif not login.user:
                login = Login(self.default_user)
            principal = access.authorize(asked._replace(user=login.user), self.needs(request.method, path))
        except Forbidden as error:
            if login.user:
                raise
            raise NotAllowed(401, error.message if secret else HOW_TO_LOG_IN) from None
        if principal is not None and principal.user.rate_max:
            principal.count_request(access.now_ms())
        return login


def is_navigation(request: web.BaseRequest) -> bool:
    """Returns True if a browser will display the response as a page.

    The check uses the `Sec-Fetch-Mode` header, which browsers send only over HTTPS and to localhost.
    """
    return request.headers.get("Sec-Fetch-Mode") == "navigate"


def _parse_authorization(authorization: str) -> tuple[str, str]:
    """Parses an `Authorization` header into a pair of user name and secret.

    For Basic authentication (RFC 7617), the secret is the password. For a bearer token (RFC 6750), the user name is empty and the secret is
    the token. For any other header, both strings are empty.
    """
    scheme, _, given = authorization.partition(" ")
    if scheme.lower() != "basic":
        return "", given.strip() if scheme.lower() == "bearer" else ""
    try:
        user, _, password = b64decode(given).decode().partition(":")
    except ValueError:
        return "", ""
    return user, password


def _is_allowed_origin(origin: str, asked: str, configured: Collection[str]) -> bool:
    try:
        site = urlsplit(origin)
        host = site.hostname or ""
    except ValueError:
        return False
    return site.scheme in ("http", "https") and (site.netloc.lower() == asked.lower() or host in configured)


def _host_of(host_header: str) -> str:
    found = _HOST.fullmatch(host_header)
    return (found["six"] or found["name"]).lower() if found else ""


def _address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host.partition("%")[0])
    except ValueError:
        return None


def _local_address(transport: BaseTransport | None) -> IPv4Address | IPv6Address | None:
    """Returns the address at which the request arrived."""
    here = transport.get_extra_info("sockname") if transport is not None else None
    return None if here is None else _address(here[0])


def _is_this_machine(host: str, transport: BaseTransport | None) -> bool:
    """Returns whether `host` is a loopback address or the address at which the request arrived."""
    address = _address(host)
    return address is not None and (address.is_loopback or address == _local_address(transport))


def _is_local(request: web.BaseRequest) -> bool:
    """Returns whether the request originated on this machine and was not forwarded by a local reverse proxy."""
    remote, host = _address(request.remote or ""), _host_of(request.headers.get("Host", ""))
    if remote is None or not (remote.is_loopback or remote == _local_address(request.transport)):
        return False
    return (host == LOCAL or _is_this_machine(host, request.transport)) and not any(header in request.headers for header in PROXY_HEADERS)
