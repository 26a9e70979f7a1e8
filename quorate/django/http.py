"""The middleware that joins a caller's transaction, and the decorator that applies a rate limit to a view."""

from collections.abc import Callable
from functools import wraps
from typing import Concatenate, ParamSpec, TypeVar

from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest
from django.http.response import HttpResponseBase

from quorate.django.project import coordinator
from quorate.errors import BadRequest
from quorate.primitives.ratelimit.http import host_key, rejection
from quorate.sync.bridge.wrappers import check_plain
from quorate.sync.limiters import DistributedRateLimiter, RateLimiter
from quorate.sync.transactions.serving import RequestTransaction
from quorate.transactions.header import HEADER

P = ParamSpec("P")
Request = TypeVar("Request", bound=HttpRequest)


class TransactionMiddleware:
    """Joins the transaction in a request's `Quorate-Transaction` header, and adds this service's vote to the response.

    The vote is no if an action has failed or the status is 5xx. List "quorate.django.TransactionMiddleware" last in `MIDDLEWARE`, so that
    the writes of other middleware, such as saving the session, happen outside the transaction.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        header = request.headers.get(HEADER)
        if header is None:
            return self._get_response(request)
        try:
            transaction = RequestTransaction(coordinator, header)
        except BadRequest as error:
            return HttpResponseBadRequest(error.message, content_type="text/plain; charset=utf-8")
        with transaction:
            response = self._get_response(request)
            response.headers[HEADER] = str(transaction.finish(response.status_code))
        return response


def _client_host(request: HttpRequest) -> str:
    return host_key(request.META.get("REMOTE_ADDR") or "")


def rate_limit(
    limiter: RateLimiter | DistributedRateLimiter, *, key: Callable[[HttpRequest], str | None] = _client_host
) -> Callable[[Callable[Concatenate[Request, P], HttpResponseBase]], Callable[Concatenate[Request, P], HttpResponseBase]]:
    """Returns a decorator that applies a rate limit to a view. A rejected request gets status 429 with a Retry-After header.

    Args:
        limiter: A rate limiter from `quorate.sync`. Each request costs one unit.
        key: A function that returns the rate limit key for a request, or None to exempt the request. By default, the key is `REMOTE_ADDR`,
            or its /64 network for IPv6.

    Raises:
        BadRequest: If the limiter or the view is asynchronous.

    Example:
        ```python
        @rate_limit(DistributedRateLimiter("orders", rate="10/min", on=client), key=lambda request: str(request.user.pk))
        def place_order(request): ...
        ```
    """
    if not isinstance(limiter, RateLimiter | DistributedRateLimiter):
        raise BadRequest(f"limiter must be a RateLimiter or a DistributedRateLimiter from `quorate.sync`, got {limiter!r:.80}")

    def decorate(view: Callable[Concatenate[Request, P], HttpResponseBase]) -> Callable[Concatenate[Request, P], HttpResponseBase]:
        check_plain(view, "the view")

        @wraps(view)
        def limited(request: Request, /, *args: P.args, **kwargs: P.kwargs) -> HttpResponseBase:
            if (name := key(request)) is None or (decision := limiter.take(name)).allowed:
                return view(request, *args, **kwargs)
            headers, body = rejection(limiter.name, limiter.rate, decision)
            return HttpResponse(body, status=429, headers=dict(headers))

        return limited

    return decorate
