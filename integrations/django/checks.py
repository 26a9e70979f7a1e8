"""The system checks of Quorate's settings. They open no connection."""

from collections.abc import Iterator

from django.conf import settings
from django.core import checks
from django.db import connections
from quorate.django.configuration import NO_ENDPOINTS, InvalidSetting, current_configuration
from quorate.django.engines import engine_for
from quorate.django.project import lifetime
from quorate.django.schema import has_tables

MIDDLEWARE = "quorate.django.TransactionMiddleware"
WRITING_MIDDLEWARE = ("django.contrib.sessions.middleware.SessionMiddleware", "django.middleware.cache.UpdateCacheMiddleware")
"""The middleware of Django that can write to a database after the view has returned."""


def check_settings(**_: object) -> list[checks.CheckMessage]:
    try:
        return [*_check_configuration(), *_check_locks(), *_check_middleware()]
    except InvalidSetting as error:
        return [checks.Error(f"{error.problem}.", hint=f"{error.hint}.", id="quorate.E001")]


def _check_configuration() -> Iterator[checks.CheckMessage]:
    configuration = current_configuration()
    configuration.publisher_factory()
    for alias, database in configuration.databases.items():
        engine_for(database)
        if not has_tables(connections[alias]):
            yield _router_error('QUORATE["DATABASES"] lists', alias)
    if not configuration.has_cluster and (lifetime.declarations or MIDDLEWARE in settings.MIDDLEWARE):
        problem, _, hint = NO_ENDPOINTS.partition("; ")
        yield checks.Warning(f"{problem}.", hint=f"{hint[0].upper()}{hint[1:]}.", id="quorate.W001")


def _check_locks() -> Iterator[checks.CheckMessage]:
    configuration = current_configuration()
    database = configuration.lock_database
    # Without the setting, the project may not use the backend at all.
    if configuration.has_lock_setting and database.alias not in configuration.databases and connections[database.alias].vendor != "sqlite":
        engine_for(database)
        if not has_tables(connections[database.alias]):
            yield _router_error('QUORATE["LOCKS"]["DATABASE"] is', database.alias)


def _router_error(subject: str, alias: str) -> checks.Error:
    return checks.Error(
        f"{subject} {alias!r}, but a database router does not allow Quorate's tables there.",
        hint=f'Make `allow_migrate` return True for the database {alias!r} and the app label "quorate".',
        id="quorate.E002",
    )


def _check_middleware() -> Iterator[checks.CheckMessage]:
    listed = list(settings.MIDDLEWARE)
    for inner in listed[listed.index(MIDDLEWARE) :] if MIDDLEWARE in listed else ():
        if inner in WRITING_MIDDLEWARE:
            yield checks.Warning(
                f"{inner} runs inside joined transactions, where its database writes are refused.",
                hint=f"Move {MIDDLEWARE} to the end of MIDDLEWARE.",
                id="quorate.W002",
            )
