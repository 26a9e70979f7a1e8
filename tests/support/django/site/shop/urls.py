"""The views of the test project."""

from asgiref.sync import sync_to_async
from django.db.transaction import non_atomic_requests
from django.http import Http404, HttpResponse
from django.urls import path

from quorate.django import client, client_host, coordinator, outbox, rate_limit
from quorate.sync import DistributedRateLimiter
from shop.actions import reserve
from shop.models import Entry


@non_atomic_requests
def joining(request):
    request.session["seen"] = True
    reserve("remote")
    if "missing" in request.GET:
        raise Http404
    if "crash" in request.GET:
        raise LookupError("the second half of the work is missing")
    if "write" in request.GET:
        Entry.objects.create(text="stray")
    return HttpResponse(status=int(request.GET.get("status", 200)))


@non_atomic_requests
async def joining_async(request):
    await sync_to_async(reserve)("remote")
    return HttpResponse()


def sending(request):
    outbox.send("orders", 1)
    if "fail" in request.GET:
        raise ValueError("the view has failed")
    return HttpResponse()


def beginning(request):
    with coordinator.begin():
        reserve("a")
    return HttpResponse()


@rate_limit(DistributedRateLimiter("views", rate="2/h", on=client, mode="strict"), key=client_host)
def limited(request):
    return HttpResponse()


urlpatterns = [path(view.__name__, view) for view in (joining, joining_async, sending, beginning, limited)]
