"""The Django application: settings, migrations, locks, the outbox and inbox, actions that use the ORM, and a worker command.

Example:
    ```python
    from django.db import transaction
    from quorate.django import outbox

    with transaction.atomic():
        order = Order.objects.create(item="book")
        outbox.send("orders", {"id": order.id})
    ```

Rows that must commit together with the application's data are written on Django's own connection. Background work, such as relaying
messages, runs on the event loop of `quorate.sync` with connections of its own.
"""

lazy from quorate.django.actions import action as action
lazy from quorate.django.http import TransactionMiddleware as TransactionMiddleware, client_host as client_host, rate_limit as rate_limit
lazy from quorate.django.locks import async_backend as async_backend, backend as backend
lazy from quorate.django.messages import Outbox as Outbox, is_first_delivery as is_first_delivery, outbox as outbox
lazy from quorate.django.project import client as client, coordinator as coordinator
lazy from quorate.django.worker import run_worker as run_worker
lazy from quorate.sync.transactions import detached as detached
lazy from quorate.transactions import WriteOutsideAction as WriteOutsideAction, allow_writes as allow_writes

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
