"""The steps and compensations of the saga that sells a ticket. Every process imports this module, so any of them can finish a sale."""

from django.db.models import F

from boxoffice import payments
from boxoffice.models import Concert, Ticket
from quorate.django import action, coordinator, outbox
from quorate.sync.transactions import Refused, branch_key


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
