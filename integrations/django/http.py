"""The middleware that joins a caller's transaction, and the decorator that applies a rate limit to a view."""

from collections.abc import Awaitable, Callable
from functools import partial, wraps
from inspect import isawaitable
from typing import Any, cast

from asgiref.sync import async_to_sync, iscoroutinefunction, sync_to_async

from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest
from django.http.response import HttpResponseBase
from quorate.django.project import coordinator
from quorate.errors import BadRequest
from quorate.primitives.decorators import Kind, check_function, kind_of
from quorate.primitives.ratelimit.http import host_key, rejection
from quorate.primitives.ratelimit.shared import Key
from quorate.sync.limiters import DistributedRateLimiter, RateLimiter
from quorate.sync.transactions.serving import RequestTransaction
from quorate.transactions.application.core.current import on_request_failed
from quorate.transactions.model.header import HEADER


class TransactionMiddleware:
    """Joins the transaction in a request's `Quorate-Transaction` header, and adds this service's vote to the response.

    The vote is no if an action has failed, if the status is 5xx, or if a view that has written raises an exception or returns 4xx. Such a
    view also rolls back the transaction of an outer middleware.

    List "quorate.django.TransactionMiddleware" last in `MIDDLEWARE`, so that
    the writes of other middleware, such as saving the session, happen outside the transaction.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        header = request.headers.get(HEADER)
        if header is None:
            return self._respond(request)
        try:
            transaction = RequestTransaction(coordinator, header, request.headers.items())
        except BadRequest as error:
            return HttpResponseBadRequest(error.message, content_type="text/plain; charset=utf-8")
        with transaction:
            response = self._respond(request)
            response.headers[HEADER] = str(transaction.finish(response.status_code))
        return response

    def _respond(self, request: HttpRequest) -> HttpResponseBase:
        response = self._get_response(request)
        if response.status_code >= 400:  # Django REST framework handles exceptions inside the view.
            on_request_failed(f"the response has status {response.status_code}")
        return response

    def process_exception(self, request: HttpRequest, exception: Exception) -> None:
        """:meta private:"""
        on_request_failed(f"its view has raised {type(exception).__name__}")


def client_host(request: HttpRequest) -> str:
    """Returns a request's `REMOTE_ADDR`, or its /64 network for IPv6, as a rate limit key. Behind a proxy, that is the proxy's address."""
    return host_key(request.META.get("REMOTE_ADDR") or "")


def rate_limit[View: Callable[..., HttpResponseBase | Awaitable[HttpResponseBase]]](
    limiter: RateLimiter | DistributedRateLimiter, *, key: Callable[[HttpRequest], Key | Awaitable[Key | None] | None]
) -> Callable[[View], View]:
    """Returns a decorator that applies a rate limit to a view. A rejected request gets status 429 with a Retry-After header.

    The view can be synchronous or asynchronous. For a class-based view, decorate the result of `as_view()`, or use `method_decorator`.

    Args:
        limiter: A rate limiter from `quorate.sync`. Each request costs one unit.
        key: A function that returns the rate limit key for a request, or None to exempt the request. `client_host` limits each address.
            The function can be asynchronous. A synchronous function never runs in the event loop, so it can read `request.user`.

    Raises:
        BadRequest: If the limiter is not from `quorate.sync`, or if `key` or the view is not a function.

    Example:
        ```python
        @rate_limit(DistributedRateLimiter("orders", rate="10/min", on=client), key=lambda request: str(request.user.pk))
        def place_order(request): ...
        ```
    """
    if not isinstance(limiter, RateLimiter | DistributedRateLimiter):
        raise BadRequest(f"limiter must be a RateLimiter or a DistributedRateLimiter from `quorate.sync`, got {limiter!r:.80}")
    check_function("key", key)

    def refusal(request: HttpRequest) -> HttpResponse | None:
        name: Any = key(request)
        if isawaitable(name):
            name = async_to_sync(_resolved)(name)
        if name is None or (decision := limiter.take(name)).allowed:
            return None
        headers, body = rejection(limiter.name, limiter.rate, decision)
        return HttpResponse(body, status=429, headers=dict(headers))

    def decorate(view: View) -> View:
        check_function("the view", view)
        if isinstance(view, type) and hasattr(view, "as_view"):
            raise BadRequest(f'cannot decorate the class {view.__name__}; use @method_decorator(rate_limit(...), name="dispatch")')

        async def limited_async(request: HttpRequest, /, *args: object, **kwargs: object) -> object:
            return await sync_to_async(refusal)(request) or await _resolved(view(request, *args, **kwargs))

        def limited(request: HttpRequest, /, *args: object, **kwargs: object) -> object:
            if _is_method_of_async_view(view, request):
                return limited_async(request, *args, **kwargs)
            return refusal(request) or view(request, *args, **kwargs)

        is_async = iscoroutinefunction(view) or kind_of(view) is Kind.COROUTINE
        return cast(View, wraps(view)(limited_async if is_async else limited))

    return decorate


async def _resolved(result: object) -> object:
    return await result if isawaitable(result) else result


def _is_method_of_async_view(view: object, request: HttpRequest) -> bool:
    """Returns True for a method such as `dispatch`, which is a plain function but returns an awaitable in an asynchronous view class."""
    # `method_decorator` passes a partial of the bound method. If another decorator hides it, the URL identifies the class.
    owner: Any = getattr(view.func if isinstance(view, partial) else view, "__self__", None)
    if owner is None and (match := getattr(request, "resolver_match", None)) is not None:
        owner = getattr(match.func, "view_class", None)
    return getattr(owner, "view_is_async", False) and getattr(view, "__name__", "") in ("dispatch", *owner.http_method_names)
