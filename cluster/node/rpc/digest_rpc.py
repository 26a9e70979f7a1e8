"""The digest of a replica's state: replicas that have applied the same entries must give the same one.

The rule: the state is frozen at one index, and encoded in slices between other work. Equal states encode to equal bytes.
"""

import asyncio

import xxhash

from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import Replica
from quorate.cluster.wire.needs import OPERATOR
from quorate.cluster.wire.rpc import Method, ServerConnection


class DigestService:
    """`digest`: of a group, {index, term, digest}: all sessions and the whole state as of that entry."""

    def __init__(self, node: HostingNode) -> None:
        self._node = node

    def methods(self) -> dict[str, Method]:
        return {"digest": Method(self._digest, (str,), OPERATOR)}

    def _digest(self, connection: ServerConnection, id: int, group: str) -> None:
        self._node.answer(connection, id, digest(self._node.replica(group)))


async def digest(replica: Replica) -> dict[str, object]:
    """Unavailable if the replica has stopped."""
    applier = replica.applier
    async with applier.paused():
        index, term, encode = applier.index, applier.term, applier.machine.freeze()
    hashed = xxhash.xxh3_128()
    for part in encode():
        hashed.update(part)
        await asyncio.sleep(0)
    return {"index": index, "term": term, "digest": hashed.hexdigest()}
