"""Publishers that use the ORM, so that a test sees their effect in the database."""

from django.db import transaction

from quorate.django import is_first_delivery
from quorate.sync.transactions import OutboxMessage, Publisher
from shop.models import Entry


def record(topic: str, message: OutboxMessage, prefix: str = "") -> None:
    with transaction.atomic():
        if is_first_delivery("shop", message.id):
            Entry.objects.create(text=f"{prefix}{topic} {message.body}")


class Recorder(Publisher):
    def __init__(self, prefix: str) -> None:
        self._prefix = prefix

    def publish(self, topic: str, message: OutboxMessage) -> None:
        record(topic, message, self._prefix)


async def record_later(topic: str, message: OutboxMessage) -> None:
    await Entry.objects.acreate(text=f"later {topic} {message.body}")
