"""Which HTTP requests are served: those under a name of this node, not from another site's page, and by a user with the right.

A browser sends requests for any page that it shows. It says in `Origin` whose page that is, and in `Host` the name that the page used,
which its owner may have made to point here (DNS rebinding). Other sites cannot send `application/json` without asking first.
"""

import re
from base64 import b64decode
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from quorate.cluster.access.audit import Request
from quorate.cluster.access.control import AccessControl
from quorate.cluster.tls.names import certificate_of, covers
from quorate.cluster.tls.node import NodeTls
from quorate.cluster.wire.errors import Forbidden
from quorate.cluster.wire.needs import OPERATOR, Need

if TYPE_CHECKING:
    from aiohttp import web

PROBES = ("/health", "/ready")
"""Served to anybody, under any name, with or without TLS: those who restart nodes and balance load have no credentials."""
METRICS = "/metrics"
LOCAL = "localhost"
HOW_TO_LOG_IN = "this needs a user: show a certificate, or send `Authorization: Bearer TOKEN`, or a user and its password"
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
    needs: Callable[[str, str], Iterable[Need]] = lambda method, path: OPERATOR
    """Of a route, by its path as it was declared."""

    @property
    def requires_users(self) -> bool:
        return self.access is not None and self.access.is_required

    async def check(self, request: "web.Request", path: str | None) -> None:
        """NotAllowed, or a QuorateError, unless the request may be served. `path`: of its route as that was declared, if it has one."""
        if path in PROBES:
            return
        if self.tls is not None and self.tls.is_required and not request.secure:
            raise NotAllowed(400, "this port speaks TLS: ask with https://")
        if path != METRICS or self.requires_users:
            self._check_host(request)
        if path is None:
            return
        if request.method not in ("GET", "HEAD"):
            self._check_change(request)
        if path != METRICS and self.access is not None:
            await self._check_user(self.access, request, path)

    def _check_host(self, request: "web.Request") -> None:
        asked = request.headers.get("Host", "")
        found = _HOST.fullmatch(asked)
        host = (found["six"] or found["name"]).lower() if found else ""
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

    async def _check_user(self, access: AccessControl, request: "web.Request", path: str) -> None:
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


def _is_this_machine(host: str, request: "web.Request") -> bool:
    """The address at which the request arrived, or loopback."""
    try:
        address = ip_address(host)
    except ValueError:
        return False
    here = request.transport.get_extra_info("sockname") if request.transport is not None else None
    return address.is_loopback or (here is not None and address == ip_address(here[0].partition("%")[0]))
