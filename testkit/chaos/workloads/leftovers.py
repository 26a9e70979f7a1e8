"""Names the data of one chaos run, and removes it from a cluster that the run did not start.

Invariant: every key, primitive and transaction of a run carries the run's ID, and nothing without that ID is removed.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping

from quorate.cluster.client import Client
from quorate.cluster.kv_api.limits import BULK_KEYS
from quorate.errors import QuorateError, Unavailable

REMOVAL_S_MAX = 30.0
"""How long a removal is retried. The cluster has only just been healed, so its nodes may still be starting or electing a leader."""
RETRY_S = 0.2


def new_run_id() -> str:
    """Returns the ID of a new run. It is not derived from the seed, because a run may be repeated on the same cluster."""
    return secrets.token_hex(4)


def run_prefix(run_id: str) -> str:
    """Returns the prefix of a run's keys and of the names of its primitives."""
    return f"chaos/{run_id}/"


async def keep_trying(what: str, attempt: Callable[[], Awaitable[None]]) -> None:
    """Retries a removal until it succeeds. After `REMOVAL_S_MAX`, raises Unavailable with the description of the data (`what`)."""
    reason = "the cluster did not respond"
    try:
        async with asyncio.timeout(REMOVAL_S_MAX):
            while True:
                try:
                    return await attempt()
                except QuorateError as error:
                    reason = error.message
                await asyncio.sleep(RETRY_S)
    except TimeoutError:
        raise Unavailable(f"{what} could not be removed within {REMOVAL_S_MAX:g} s: {reason}") from None


async def remove(what: str, addresses: Mapping[str, str], removal: Callable[[Client], Awaitable[None]]) -> None:
    """Runs an idempotent removal with a new client of the nodes, and retries it as `keep_trying` does."""

    async def attempt() -> None:
        async with Client(list(addresses.values()), only_given=True) as client:
            await removal(client)

    await keep_trying(what, attempt)


async def delete_keys(client: Client, prefix: str | bytes) -> None:
    """Deletes the keys with a prefix in small batches, which do not delay the writes of other applications."""
    while (await client.delete_prefix(prefix, limit=BULK_KEYS)).more:
        pass
