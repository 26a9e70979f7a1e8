"""The hooks with which a synchronous HTTP client propagates the current transaction. See core/http.py for asyncio."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

lazy import httpx

from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions.transaction import in_transaction
from quorate.transactions.application.core.calls import invite, invite_from_thread
from quorate.transactions.application.core.current import owning_transaction
from quorate.transactions.application.core.host import ActionHost
from quorate.transactions.application.core.http import read_vote, set_header


def header_for(transaction: ActionHost) -> str:
    """Returns the header for an outgoing request. The transaction can belong to a synchronous or an asyncio coordinator."""
    if transaction.life.log.loop is getattr(current_runtime(), "loop", None):
        return in_transaction(partial(invite, transaction))
    return invite_from_thread(transaction)


def _add_header(request: httpx.Request) -> None:
    transaction = owning_transaction()
    set_header(request, None if transaction is None else header_for(transaction))


HTTPX: Mapping[str, list[Callable[[Any], None]]] = {"request": [_add_header], "response": [read_vote]}
"""The `event_hooks` of an `httpx.Client`."""
