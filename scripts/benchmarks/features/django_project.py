"""A saga in a Django project with the default `CONN_MAX_AGE`, beside the same statements in atomic blocks."""

from collections.abc import Iterator

from django import setup
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy import make_url

from benchmarks.features.cases import Case, Servers, both, one_row
lazy from quorate.django import action, coordinator


def add(row: dict[str, int]) -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE account SET balance = balance + 1 WHERE id = %(id)s", row)


def django(servers: Servers) -> Iterator[Case]:
    url = make_url(servers.database())
    default = {"ENGINE": "django.db.backends.postgresql", "HOST": url.host, "PORT": url.port, "USER": url.username, "NAME": url.database}
    settings.configure(
        INSTALLED_APPS=["quorate.django"],
        DATABASES={"default": default},
        QUORATE={"ENDPOINTS": servers.cluster, "SERVICE": "django", "DATABASES": {"default": {"NAME": "django"}}},
    )
    setup()
    call_command("migrate", verbosity=0)
    step = action(add)
    step.cancel(add)

    def saga() -> None:
        with coordinator.begin():
            step(one_row())
            step(one_row())

    def atomic_blocks() -> None:
        for _ in range(2):
            with transaction.atomic():
                add(one_row())

    yield both("saga", "atomic blocks", 40, saga, atomic_blocks)
