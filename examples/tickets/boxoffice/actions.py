"""The steps, compensations and durable sagas that sell a ticket. Every process imports this module, so any of them can finish a sale."""

from django.db.models import F

from boxoffice import payments
from boxoffice.models import Concert, Ticket
from quorate.django import action, coordinator, outbox
from quorate.sync import Unavailable
from quorate.sync.transactions import Closed, Refused, SagaContext, UnknownRun, branch_key, detached


def take_seat(ticket: str, customer: str) -> None:
    if not Concert.objects.filter(seats_left__gt=0).update(seats_left=F("seats_left") - 1):
        raise Refused("the concert is sold out")
    Ticket.objects.create(id=ticket, customer=customer)


def sell_seat(ticket: str) -> None:
    Ticket.objects.filter(id=ticket).update(is_paid=True)
    outbox.send("sold", {"ticket": ticket})  # The message commits together with the update.


def free_seat(ticket: str) -> None:
    Ticket.objects.filter(id=ticket).delete()
    Concert.objects.update(seats_left=F("seats_left") + 1)


@action
def reserve(ticket: str, customer: str) -> None:
    take_seat(ticket, customer)


@reserve.confirm
def issue(ticket: str, customer: str) -> None:
    sell_seat(ticket)


@reserve.cancel
def release(ticket: str, customer: str) -> None:
    free_seat(ticket)


@coordinator.action
def charge(card: str) -> None:
    if not payments.charge(card, idempotency_key=branch_key()):
        raise Refused("the card was declined")


@charge.cancel
def refund(card: str) -> None:
    payments.refund(idempotency_key=branch_key())


@action
def complete(ticket: str) -> None:
    sell_seat(ticket)


@action
def expire(ticket: str) -> None:
    free_seat(ticket)


@coordinator.saga("reservation", version=1)
def reservation(saga: SagaContext, seconds: int) -> None:
    """Sells or frees a seat that the view has taken. The run's id is the ticket."""
    saga.commit()  # There is nothing to roll back, so the following actions need no compensations.
    try:
        saga.wait("paid", timeout=seconds)
    except TimeoutError:
        expire(saga.id)
    else:
        complete(saga.id)


@coordinator.saga("payment", version=1)
def payment(saga: SagaContext, ticket: str, card: str) -> None:
    """Pays for a reservation. A view that made these two calls itself could die between them, and keep the money."""
    charge(card)
    if not report_payment(ticket):
        raise Refused("the reservation has expired or is already paid, so the payment was refunded")


@coordinator.action
def report_payment(ticket: str) -> bool:
    """Signals the run directly. `outbox.signal_run` could not report that the payment came too late and must be refunded."""
    try:
        with detached():  # A retry sends the same value, and succeeds. A second payment sends another.
            reservation.get(ticket).signal("paid", branch_key())
    except Closed:
        return False
    except UnknownRun:
        if Ticket.objects.filter(id=ticket, is_paid=False).exists():
            raise Unavailable("the start of the reservation is still in the outbox") from None  # The step is retried.
        return False
    return True


@report_payment.cancel
def ignore_report(ticket: str) -> None:
    """A report that was not accepted leaves nothing to undo."""
