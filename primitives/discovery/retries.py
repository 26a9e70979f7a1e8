"""Decides which failed calls to a service may be retried.

Exceptions are listed by name, because the libraries that define them are optional.
"""

from contextlib import ExitStack

from quorate.primitives.balancing.balancer import BalancerPick

IDEMPOTENT = ("GET", "HEAD", "OPTIONS", "PUT", "DELETE", "TRACE")
"""The idempotent HTTP methods (RFC 9110, section 9.2.2)."""
RETRYABLE_STATUSES = (502, 503, 504)
"""The status codes with which an instance reports that it is temporarily unavailable."""
NOTHING_SENT = {
    "aiohttp.client_exceptions.ClientConnectorError",
    "builtins.ConnectionRefusedError",
    "httpx.ConnectError",
    "httpx.ConnectTimeout",
    "httpx.PoolTimeout",
    "requests.exceptions.ConnectTimeout",
    "ssl.SSLCertVerificationError",
    "urllib3.exceptions.ConnectTimeoutError",  # Its subclasses report refused connections and unknown host names.
    "urllib3.exceptions.EmptyPoolError",
}
"""The HTTP client exceptions that mean that no connection was established."""
WRAPPERS = {"requests.exceptions.ConnectionError", "urllib3.exceptions.MaxRetryError", "urllib3.exceptions.SSLError"}
"""The exceptions that can occur both before and after a request was sent. Only the exception that they wrap distinguishes the two."""


class RetryableResponse(Exception):
    """Reports a response with a retryable status code. The caller receives that response unless a retry succeeds."""

    definite = False

    def __init__(self, status: int) -> None:
        super().__init__(f"HTTP {status}")


class HeldCall(ExitStack):
    """The exit stack that keeps one attempt in flight."""

    pick: BalancerPick


def record_status(held: ExitStack, status: int | None) -> None:
    """Counts a server error against the instance in the load balancer, as Envoy's outlier detection does.

    The circuit breaker does not count it, because one broken route would open the breakers of all instances.
    """
    assert isinstance(held, HeldCall), held
    if status is not None and status >= 500:
        held.pick._suspect()


def nothing_sent(error: Exception) -> bool:
    """Returns True if the error proves that the call had no effect.

    Any exception can declare this by having a true `definite` attribute, as Quorate's errors do.
    """
    definite = getattr(error, "definite", None)
    if definite is not None:
        return bool(definite)
    names = {f"{kind.__module__}.{kind.__qualname__}" for kind in type(error).__mro__}
    if names & NOTHING_SENT:
        return True
    if not names & WRAPPERS:
        return False
    wrapped = getattr(error, "reason", None) or next(iter(error.args), None)
    return isinstance(wrapped, Exception) and nothing_sent(wrapped)
