"""The steps, compensations and durable sagas that sell a ticket. Every process imports this module, so any of them can finish a sale."""

from django.db.models import F

from boxoffice import payments
from boxoffice.models import Concert, Ticket
from quorate.django import action, coordinator, outbox
from quorate.sync.transactions import Closed, Refused, SagaContext, UnknownRun, branch_key, detached


@action
def reserve(ticket: str, customer: str) -> None:
    if not Concert.objects.filter(seats_left__gt=0).update(seats_left=F("seats_left") - 1):
        raise Refused("the concert is sold out")
    Ticket.objects.create(id=ticket, customer=customer)


@reserve.confirm
def issue(ticket: str, customer: str) -> None:
    Ticket.objects.filter(id=ticket).update(is_paid=True)
    outbox.send("sold", {"ticket": ticket})  # The message commits together with the update.


@reserve.cancel
def release(ticket: str, customer: str) -> None:
    Ticket.objects.filter(id=ticket).delete()
    Concert.objects.update(seats_left=F("seats_left") + 1)


@coordinator.action
def charge(card: str) -> None:
    if not payments.charge(card, idempotency_key=branch_key()):
        raise Refused("the card was declined")


@charge.cancel
def refund(card: str) -> None:
    payments.refund(idempotency_key=branch_key())


@coordinator.saga("reservation", version=1)
def reservation(saga: SagaContext, customer: str, seconds: int) -> None:
    """Holds a seat until it is paid for or expires. The run's id is the ticket. Returning commits, so `issue` runs."""
    reserve(saga.id, customer)
    try:
        saga.wait("paid", timeout=seconds)
    except TimeoutError:
        raise Refused("the reservation has expired") from None  # This rolls back, so `release` runs.


@coordinator.saga("payment", version=1)
def payment(saga: SagaContext, ticket: str, card: str) -> None:
    """Pays for a reservation. A view that made these two calls itself could die between them, and keep the money."""
    charge(card)
    if not report_payment(ticket):
        raise Refused("the reservation has expired or is already paid, so the payment was refunded")


@coordinator.action
def report_payment(ticket: str) -> bool:
    try:
        with detached():  # A retry sends the same value, and succeeds. A second payment sends another.
            reservation.get(ticket).signal("paid", branch_key())
    except (Closed, UnknownRun):
        return False
    return True


@report_payment.cancel
def ignore_report(ticket: str) -> None:
    """A report that was not accepted leaves nothing to undo."""
