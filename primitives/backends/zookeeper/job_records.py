"""Stores the records of `OncePerPeriod` in ZooKeeper, in the persistent nodes `/quorate/once/NAME`.

Invariant: a record changes only in a transaction that checks the writer's node in the lock's queue. Each request names the version that it
replaces, so a copy of an earlier request has no effect.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

lazy from kazoo.client import KazooClient
lazy from kazoo.exceptions import BadVersionError, NodeExistsError, NoNodeError, RolledBackError, SessionExpiredError
lazy from kazoo.interfaces import IAsyncResult

from quorate.primitives.backends.zookeeper.access import create_shared
from quorate.primitives.backends.zookeeper.queue import ROOT, folder_of, list_names
from quorate.primitives.backends.zookeeper.session import Node, ZooKeeperSession

KIND = "once"
ANY_VERSION = -1


async def read_records(session: ZooKeeperSession, name: str | None) -> dict[str, str]:
    await session.catch_up()
    names = await list_names(session, KIND) if name is None else [name]
    nodes = await asyncio.gather(*(session.read(folder_of(KIND, each)) for each in names))
    return {each: (node.data or b"").decode(errors="replace") for each, node in zip(names, nodes) if node is not None}


async def write_record(session: ZooKeeperSession, name: str, record: str, holder_path: str) -> bool:
    """Replaces a record if the holder's node exists, and returns whether it did. `session` is the holder's session."""
    path = folder_of(KIND, name)

    def replace(current: Node | None, client: KazooClient) -> IAsyncResult[Any]:
        transaction = client.transaction()
        transaction.check(holder_path, ANY_VERSION)
        if current is None:
            transaction.create(path, record.encode())
        else:
            transaction.set_data(path, record.encode(), current.stat.version)
        return transaction.commit_async()

    with suppress(SessionExpiredError):
        while True:  # Only a reset, or an earlier attempt of this write, changes the record while the lock is held.
            if (current := await session.read(path)) is None:
                await session.request(lambda client: create_shared(client, f"{ROOT}/{KIND}"))
            checked, written = await session.request(partial(replace, current), is_urgent=True)
            if isinstance(checked, NoNodeError):
                break
            if not isinstance(written, Exception):
                return True
            if not isinstance(written, BadVersionError | NodeExistsError | NoNodeError):
                raise written if isinstance(checked, RolledBackError) else checked
    return False


async def delete_record(session: ZooKeeperSession, name: str) -> bool:
    path = folder_of(KIND, name)
    await session.catch_up()
    if (current := await session.read(path)) is None:
        return False
    with suppress(NoNodeError, BadVersionError):  # A record that was written in the meantime counts as written after the deletion.
        await session.request(lambda client: client.delete_async(path, current.stat.version))
    return True
