"""The Python client of a cluster."""

from collections.abc import Iterable

from quorate.cluster.client import transaction as txn
from quorate.cluster.client.client import SESSION_TTL_S, TIMEOUT_S, AwaitableClient, Client
from quorate.cluster.client.lease import Lease, LeaseRequest
from quorate.cluster.client.subscription import Subscription
from quorate.cluster.client.transaction import KeyValueTransaction
from quorate.cluster.client.watches import Watch
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.tls.credentials import Credentials

__all__ = ["AwaitableClient", "Client", "KeyValueTransaction", "Lease", "LeaseRequest", "Subscription", "Watch", "connect", "txn"]


def connect(
    endpoints: str | Iterable[str],
    *,
    timeout: float = TIMEOUT_S,
    group: str = DEFAULT_GROUP,
    exactly_once: bool = True,
    spread_reads: bool = False,
    only_given: bool = False,
    session_ttl: float = SESSION_TTL_S,
    credentials: Credentials | None = None,
) -> Client:
    """A client of the cluster at "host:port,host:port" (some of its nodes are enough).

        async with connect("127.0.0.1:7001,127.0.0.1:7002") as client:
            await client.put("x", "1")

    or `client = await connect(...)` and `await client.close()`. The call itself needs no event loop, so a module can declare
    `client = connect(...)` at import time; that client connects on first use. `timeout` is the default of every operation, in seconds.
    `group` is one of those that the nodes host; `client.group(name)` gives the others over the same connections.
    Without `exactly_once` an uncertain write is reported at once and never repeated. With `spread_reads` linearizable reads
    go to all nodes in turn, not to the leader. With `only_given` no other node is ever asked: what one node alone says, and no
    way to a leader that is not among them. `credentials` are for a cluster with TLS; left out, they are those of the environment.
    """
    client = Client(
        endpoints,
        timeout=timeout,
        group=group,
        exactly_once=exactly_once,
        spread_reads=spread_reads,
        only_given=only_given,
        session_ttl=session_ttl,
        credentials=credentials,
    )
    client._starts_on_enter = True
    return client
