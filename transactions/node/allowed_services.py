"""The services that nodes may call: those in the setting `services.transactions.services`, and those that operators have stored.

Invariant: a URL is allowed only if it has a service's scheme, host and port, and no server could read its path as leaving the service's.
"""

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

lazy from yarl import URL

from quorate.errors import BadRequest

URL_LENGTH_MAX = 1_024
"""The size of the url column in dtm's tables."""
_PARENT = re.compile(r"(?:^|[/\\])\.\.(?:$|[/\\;?#\0])|%(?:2[ef]|5c|25)", re.IGNORECASE)
"""Finds, in a path that has been decoded once, a segment that some servers take for "..", or a separator that is still encoded."""


class AllowedServices:
    """`stored` returns the list in this node's replica, and `catch_up` waits until that is current. The setting overrides a stored name."""

    def __init__(
        self, configured: Mapping[str, str], stored: Callable[[], Mapping[str, str]], catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        self.configured = configured
        self._stored = stored
        self._catch_up = catch_up
        self._indexed: Mapping[str, str] | None = None
        self._paths: dict[tuple[object, ...], list[tuple[str, str]]] = {}
        """The base paths and names of the services at each origin, longest first."""

    def urls(self) -> dict[str, str]:
        return {**self._stored(), **self.configured}

    async def confirmed[T](self, check: Callable[[], T]) -> T:
        """Calls a function that uses the list. A service is refused only once this replica has applied the operators' latest commands."""
        with suppress(BadRequest):
            return check()
        await self._catch_up()
        return check()

    def url_of(self, name: str) -> str:
        """Returns the base URL of a service. Raises BadRequest if it is not allowed."""
        if url := self.configured.get(name) or self._stored().get(name):
            return url
        known = ", ".join(sorted(self.urls())) or "none"
        raise BadRequest(f"service {name!r:.80} is not allowed; run `quorate transactions allow NAME URL`. Allowed services: {known:.300}")

    def find(self, text: str) -> tuple[str, URL]:
        """Returns the name of the service that has a URL, and the URL as it must be called. Raises BadRequest if it is not allowed."""
        url = _parsed(text)
        if self._indexed is not (stored := self._stored()):
            self._indexed, self._paths = stored, {}
            for name, base in sorted(((name, URL(each)) for name, each in self.urls().items()), key=lambda item: -len(item[1].raw_path)):
                self._paths.setdefault(_origin(base), []).append((base.raw_path.rstrip("/") + "/", name))
        for path, name in self._paths.get(_origin(url), ()):
            if f"{url.raw_path}/".startswith(path):
                return name, url
        raise BadRequest(
            f"the URL {url.with_query(None)} is not within an allowed service; an operator can run "
            f"`quorate transactions allow NAME {url.origin()}`"
        )


def without_password(url: str) -> str:
    """Returns a service's URL as it can be shown. Even a user name can be a token."""
    return re.sub(r"(?:^|(?<=//))[^/]*@", "***@", url)


def _origin(url: URL) -> tuple[object, ...]:
    return url.scheme, url.raw_host, url.port


def _parsed(text: str) -> URL:
    """Parses a caller's URL. Errors omit its query and credentials, which may be secret."""
    if len(text) > URL_LENGTH_MAX:
        raise BadRequest(f"a URL must have at most {URL_LENGTH_MAX} characters, got {len(text)}; pass the data in the payload")
    if text.startswith("topic://"):
        raise BadRequest("dtm's topics are not supported; add a step with the URL of each receiver")
    try:
        url = URL(text)
        is_http = url.scheme in ("http", "https") and bool(url.host and url.port)
    except ValueError:
        is_http = False
    if not is_http:
        raise BadRequest("a URL must be valid and begin with http:// or https://; gRPC is not supported")
    if url.raw_user is not None or url.raw_password is not None:
        raise BadRequest("a URL must not contain a user or a password; pass an Authorization header in branch_headers")
    if _PARENT.search(url.path):
        raise BadRequest(f"the path of a URL must not contain an encoded `..` or be encoded twice, got {url.raw_path:.200}")
    return url
