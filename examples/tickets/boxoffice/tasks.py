"""The Celery tasks. The outbox hands each sale to Celery, which writes one receipt for it."""

from celery import shared_task
from django.db import transaction

from boxoffice.models import Receipt, SalesReport
from quorate.django import client, is_first_delivery
from quorate.sync import Lock, QuorateError
from quorate.sync.transactions import OutboxMessage


def publish(topic: str, message: OutboxMessage) -> None:
    """Publishes an outbox message. If the broker is down, this function raises an exception, and the outbox retries the message."""
    send_receipt.delay(message.id, message.body["ticket"])


@shared_task
def send_receipt(message_id: str, ticket: str) -> None:
    with transaction.atomic():
        if is_first_delivery("receipts", message_id):  # Both the outbox and Celery can deliver a message twice.
            Receipt.objects.create(ticket_id=ticket)
    update_report.delay()


@shared_task(autoretry_for=(QuorateError,), max_retries=None, default_retry_delay=1)
def update_report() -> None:
    with Lock("sales-report", on=client, ttl=5, timeout=10) as grant:
        count = Receipt.objects.count()
        # The fencing token keeps a holder that was paused, and has lost the lock, from overwriting a newer count.
        SalesReport.objects.filter(fencing_token__lt=grant.token).update(receipt_count=count, fencing_token=grant.token)
