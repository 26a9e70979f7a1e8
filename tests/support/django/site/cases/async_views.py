"""The rate limit decorator on every form of asynchronous view. This module is also its own URL configuration."""

from asgiref.sync import async_to_sync
from django.db.transaction import non_atomic_requests
from django.http import HttpResponse
from django.test import TestCase, override_settings
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from shop.models import Entry

from quorate.django import client, rate_limit
from quorate.sync import BadRequest, DistributedRateLimiter


def querying_key(request):
    """Queries the database, as `request.user` does."""
    return Entry.objects.count()


async def async_key(request):
    return await Entry.objects.acount()


def limit(name: str, key=querying_key):
    return rate_limit(DistributedRateLimiter(name, rate="2/h", on=client, timeout=60), key=key)


async def function(request):
    return HttpResponse()


class Page(View):
    async def get(self, request):
        return HttpResponse()


VIEWS = {
    "function": limit("function")(function),
    "class": limit("class")(Page.as_view()),
    **{name: method_decorator(limit(name), name=name)(type("Limited", (Page,), {})).as_view() for name in ("dispatch", "get")},
    "stacked": method_decorator([limit("outer"), limit("inner")], name="dispatch")(type("Limited", (Page,), {})).as_view(),
    "async-key": limit("async-key", async_key)(function),
    "sync-view": limit("sync-view", async_key)(lambda _: HttpResponse()),
}
urlpatterns = [path(name, non_atomic_requests(view)) for name, view in VIEWS.items()]


@override_settings(ROOT_URLCONF=__name__)
class Limiting(TestCase):
    def test_each_form_of_view_is_limited_under_asgi_and_wsgi(self):
        @async_to_sync
        async def get_with_asgi(url: str):
            return await self.async_client.get(url)

        for name in VIEWS:
            with self.subTest(name), self.assertLogs("django.request"):
                assert [200, 200, 429, 429] == [get(f"/{name}").status_code for get in 2 * (get_with_asgi, self.client.get)]

    def test_a_view_class_and_a_key_that_is_not_a_function_are_refused(self):
        with self.assertRaisesMessage(BadRequest, "method_decorator"):
            limit("wrong")(Page)
        with self.assertRaisesMessage(BadRequest, "key must be a function"):
            limit("wrong", "user")
