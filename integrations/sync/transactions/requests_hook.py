"""Propagates the current transaction through a `requests.Session`.

requests has no hook that runs before a request, except for `auth`, which belongs to the application and is skipped for redirects. This
module therefore wraps whichever adapter the session chooses, and so sees every request that is sent.

Relies on internals of requests: a session's call of `get_adapter` for every request. After a change: `AttributeError`; a bypass is noticed
only by the test. Tested by tests/integration/sync/test_wsgi_transactions.py.
"""

from typing import Any
from urllib.parse import urlsplit

from requests import PreparedRequest, Response, Session
from requests.adapters import BaseAdapter

from quorate import tracing
from quorate.errors import BadRequest, QuorateError
from quorate.sync.transactions.hooks import header_for
from quorate.transactions.application.core.calls import record_vote
from quorate.transactions.application.core.current import owning_transaction
from quorate.transactions.model.header import HEADER


class TransactionAdapter(BaseAdapter):
    """Adds the transaction's header to the requests of another adapter, and records the votes in its responses."""

    def __init__(self, adapter: BaseAdapter) -> None:
        self._adapter = adapter

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapter, name)

    def send(self, request: PreparedRequest, *args: Any, **kwargs: Any) -> Response:
        transaction = owning_transaction()
        if transaction is None:
            return self._adapter.send(request, *args, **kwargs)
        request = request.copy()  # The application might send its request again after the transaction.
        request.headers[HEADER] = header_for(transaction)
        tracing.inject(request.headers)
        response = self._adapter.send(request, *args, **kwargs)
        vars(response)["connection"] = self  # Digest and Kerberos authentication send their second request through this attribute.
        url = urlsplit(request.url or "")
        try:
            record_vote(transaction, response.headers.get(HEADER), f"{url.scheme}://{url.netloc.rpartition('@')[2]}", response.status_code)
        except QuorateError:
            response.close()  # The caller never receives the response, so it cannot close it.
            raise
        return response

    def close(self) -> None:
        self._adapter.close()


def propagating(given: object) -> Session:
    """Implements `Coordinator.requests`."""
    session = Session() if given is None else given
    if not isinstance(session, Session):
        raise BadRequest(f"session must be a requests.Session, got {given!r:.80}; omit it to get a new session")
    choose = session.get_adapter

    def get_adapter(url: str) -> BaseAdapter:
        adapter = choose(url)
        return adapter if isinstance(adapter, TransactionAdapter) or owning_transaction() is None else TransactionAdapter(adapter)

    vars(session)["get_adapter"] = get_adapter
    return session
