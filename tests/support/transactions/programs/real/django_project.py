"""The application as a Django project on the database `shop`. TCC actions, savepoints, the outbox and the inbox use Django's API there."""

import re
from collections.abc import Callable, Mapping

import django
import pymysql
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy import TextClause, make_url

import quorate.django
from tests.support.transactions.programs.application import INSERT, row
from tests.support.transactions.programs.journal import Record
from tests.support.transactions.programs.real.synchronous import SyncApplication


class Shop:
    """Gives Django's functions the names that programs use for a session, a database and an outbox."""

    begin_nested = staticmethod(transaction.atomic)

    def execute(self, statement: TextClause, parameters: Mapping[str, int] | None = None) -> list[tuple]:
        with connection.cursor() as cursor:
            cursor.execute(re.sub(r":(\w+)", r"%(\1)s", statement.text), parameters)
            return cursor.fetchall() if cursor.description else []

    def send(self, session: Shop, topic: str, body: object) -> None:
        quorate.django.outbox.send(topic, body)

    def is_first_delivery(self, session: Shop, consumer: str, message_id: str) -> bool:
        return quorate.django.is_first_delivery(consumer, message_id)


class DjangoApplication(SyncApplication):
    def __init__(self, endpoints: str, urls: Mapping[str, str], record: Record) -> None:
        _configure(endpoints, urls["shop"])
        super().__init__(
            quorate.django.coordinator, quorate.django.client, {name: url for name, url in urls.items() if name != "shop"}, record
        )
        self.shop = self.outboxes["shop"] = Shop()

    def _declare_tcc(self) -> Callable:
        @quorate.django.action
        def reserve(id, undo_s):
            self.hold(self.shop, id, undo_s)

        @reserve.confirm
        def ship(id, undo_s):
            self.ship(self.shop, id, undo_s)

        @reserve.cancel
        def release(id, undo_s):
            self.release(self.shop, id, undo_s)

        return reserve

    def insert_on_engine(self, database: str, id: int) -> None:
        # Inside an action, Django's connection belongs to the try phase, so a write on it is not an ordinary one.
        if connection.in_atomic_block:
            super().insert_on_engine("ledger", id)
        else:
            self.shop.execute(INSERT, row(id))

    def run_thread(self, function: Callable) -> object:
        try:
            return function()
        finally:
            connection.close()


def _configure(endpoints: str, shop: str) -> None:
    pymysql.version_info = (2, 2, 1, "final", 0)  # Django checks the version of mysqlclient.
    pymysql.install_as_MySQLdb()
    url = make_url(shop)
    engine = "django.db.backends." + ("postgresql" if url.get_backend_name() == "postgresql" else "mysql")
    database = {"ENGINE": engine, "NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    settings.configure(
        INSTALLED_APPS=["quorate.django"],
        DATABASES={"default": database},
        QUORATE={"ENDPOINTS": endpoints, "SERVICE": "orders", "DATABASES": {"default": {"NAME": "shop"}}},
    )
    django.setup()
    call_command("migrate", verbosity=0)
    connection.close()
