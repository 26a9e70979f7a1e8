"""The HTTP endpoints, with the rate limit and the lock that protect a sale."""

from uuid import uuid4

from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from boxoffice import payments
from boxoffice.actions import charge, reserve
from boxoffice.models import Concert, Receipt, SalesReport, Ticket
from quorate.django import client, coordinator, rate_limit
from quorate.sync import DistributedRateLimiter, Lock, QuorateError, Refused

TICKETS_PER_CUSTOMER = 2

purchases = DistributedRateLimiter("purchases", rate="5/min", on=client, mode="strict")


@require_POST
@rate_limit(purchases, key=lambda request: request.resolver_match.kwargs["customer"])
def buy(request: HttpRequest, customer: str) -> JsonResponse:
    ticket = uuid4().hex
    try:
        # Without the lock, two worker processes could both count one ticket and each sell another.
        with Lock(f"customer/{customer}", on=client, ttl=5, timeout=10):
            if Ticket.objects.filter(customer=customer).count() >= TICKETS_PER_CUSTOMER:
                raise Refused(f"a customer can buy at most {TICKETS_PER_CUSTOMER} tickets")
            with coordinator.begin(timeout=10):
                reserve(ticket, customer)
                charge(request.POST.get("card", ""))
    except Refused as error:
        return JsonResponse({"error": str(error)}, status=409)
    except QuorateError as error:  # If the error is not definite, the sale may have succeeded.
        return JsonResponse({"error": str(error), "definite": error.definite}, status=503)
    return JsonResponse({"ticket": ticket}, status=201)


def status(request: HttpRequest) -> JsonResponse:
    return JsonResponse(
        {
            "seats_left": Concert.objects.get().seats_left,
            "reserved": Ticket.objects.filter(is_paid=False).count(),
            "sold": Ticket.objects.filter(is_paid=True).count(),
            "charges": payments.charge_count(),
            "receipts": Receipt.objects.count(),
            "reported": SalesReport.objects.get().receipt_count,
        }
    )


def tickets(request: HttpRequest, customer: str) -> JsonResponse:
    return JsonResponse({"tickets": list(Ticket.objects.filter(customer=customer, is_paid=True).values_list("id", flat=True))})


urlpatterns = [path("", status), path("<slug:customer>/buy", buy), path("<slug:customer>/tickets", tickets)]
