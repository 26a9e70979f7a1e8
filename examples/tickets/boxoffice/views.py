"""The HTTP endpoints, with the rate limit and the lock that protect a sale."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from uuid import uuid4

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from boxoffice import payments
from boxoffice.actions import charge, payment, reservation, reserve, take_seat
from boxoffice.models import Concert, Receipt, SalesReport, Ticket
from quorate.django import client, coordinator, outbox, rate_limit
from quorate.sync import DistributedRateLimiter, Lock, QuorateError, Refused
from quorate.sync.transactions import RolledBack, SagaRun

TICKETS_PER_CUSTOMER = 2
RESERVATION_S = 30 * 60
WAIT_S = 10
"""How long a request waits for a durable saga."""

purchases = DistributedRateLimiter("purchases", rate="5/min", on=client, mode="strict")


def sale(view: Callable[..., JsonResponse]) -> Callable[..., JsonResponse]:
    """Applies the customer's rate limit to a view, and turns its errors into responses."""

    @require_POST
    @rate_limit(purchases, key=lambda request: request.resolver_match.kwargs["customer"])
    def respond(request: HttpRequest, **parameters: str) -> JsonResponse:
        try:
            return view(request, **parameters)
        except Refused as error:
            return JsonResponse({"error": str(error)}, status=409)
        except QuorateError as error:  # If the error is not definite, the sale may have succeeded.
            return JsonResponse({"error": str(error), "definite": error.definite}, status=503)

    return respond


@contextmanager
def another_ticket(customer: str) -> Iterator[str]:
    # Without the lock, two worker processes could both count one ticket and each sell another.
    with Lock(f"customer/{customer}", on=client, ttl=5, timeout=10):
        if Ticket.objects.filter(customer=customer).count() >= TICKETS_PER_CUSTOMER:
            raise Refused(f"a customer can buy at most {TICKETS_PER_CUSTOMER} tickets")
        yield uuid4().hex


def has_ended(run: SagaRun[None], *, timeout: float) -> bool:
    """Waits for a run. Raises Refused if it was rolled back."""
    try:
        run.result(timeout=timeout)
    except RolledBack:
        raise Refused(run.status().reason) from None
    except TimeoutError:
        return False
    return True


@sale
def buy(request: HttpRequest, customer: str) -> JsonResponse:
    with another_ticket(customer) as ticket, coordinator.begin(timeout=10):
        reserve(ticket, customer)
        charge(request.POST.get("card", ""))
    return JsonResponse({"ticket": ticket}, status=201)


@sale
def hold(request: HttpRequest, customer: str) -> JsonResponse:
    seconds = request.POST.get("seconds", str(RESERVATION_S))
    if not seconds.isdecimal() or not 1 <= float(seconds) <= RESERVATION_S:
        return JsonResponse({"error": f"seconds must be between 1 and {RESERVATION_S}"}, status=400)
    with another_ticket(customer) as ticket, transaction.atomic():
        take_seat(ticket, customer)
        outbox.start_run(reservation, ticket, int(seconds))  # No crash can leave a taken seat without the run that frees it.
    return JsonResponse({"ticket": ticket}, status=201)


@sale
def pay(request: HttpRequest, customer: str, ticket: str) -> JsonResponse:
    if len(ticket) != 32:
        return JsonResponse({"error": "a ticket has 32 characters"}, status=400)
    run = payment.start(uuid4().hex, ticket, request.POST.get("card", ""))
    return JsonResponse({"paid": ticket}, status=201) if has_ended(run, timeout=WAIT_S) else JsonResponse({"pending": ticket}, status=202)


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


urlpatterns = [
    path("", status),
    path("<slug:customer>/buy", buy),
    path("<slug:customer>/reserve", hold),
    path("<slug:customer>/pay/<slug:ticket>", pay),
    path("<slug:customer>/tickets", tickets),
]
