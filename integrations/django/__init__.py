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
messages, runs on the event loop of `quorate.sync` with connections of its own. The public names are listed in `__init__.pyi`.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
