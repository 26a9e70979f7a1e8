"""The application configuration, which connects Quorate to Django when the project starts. It opens no connection."""

from django.apps import AppConfig
from django.core import checks
from django.core.signals import got_request_exception
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate
from django.utils.module_loading import autodiscover_modules
from quorate import isolation
from quorate.django.checks import check_settings
from quorate.django.guard import install_guard
from quorate.django.locks import project_backend, remember_real_databases
from quorate.django.schema import APP_LABEL
from quorate.django.testing import release_test_database, reset_tables, watch_test_cases
from quorate.django.threads import managing_connections
from quorate.sync.bridge.calls import worker_contexts
from quorate.sync.bridge.threads import worker_finalizers
from quorate.transactions.application.api.write_guard import guard_engines
from quorate.transactions.application.core.current import on_request_failed


def _on_request_exception(**_: object) -> None:
    on_request_failed("its view has raised an exception")


class QuorateConfig(AppConfig):
    name = "quorate.django"
    label = APP_LABEL
    verbose_name = "Quorate"

    def ready(self) -> None:
        checks.register(check_settings, APP_LABEL)
        connection_created.connect(install_guard)
        for connection in connections.all(initialized_only=True):
            install_guard(connection)
        guard_engines()
        got_request_exception.connect(_on_request_exception)
        remember_real_databases()
        connection_created.connect(watch_test_cases)
        connection_created.connect(release_test_database)
        post_migrate.connect(reset_tables, sender=self)
        if managing_connections not in worker_contexts:  # Tests that change INSTALLED_APPS call this method again.
            isolation.reset_between_tests(project_backend)
            isolation.test_finalizers.append(project_backend._reset_state)
            worker_contexts.append(managing_connections)
            # A persistent connection is part of a reference cycle, so it would outlive its thread until a full garbage collection.
            worker_finalizers.append(connections.close_all)
        autodiscover_modules("actions")
