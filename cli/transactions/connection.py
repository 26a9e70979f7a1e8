"""Connects an operator's command to the coordinator. An embedded one has no port, so the command itself runs the node.

Invariant: the program can still open its data directory afterwards.
"""

from collections.abc import Awaitable, Callable
lazy import asyncio

from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.inputs.files import exists
from quorate.platforms import is_own_file
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.embedded import embedded
lazy from quorate.cluster.storage.directory import EMBEDDED, DataDirectory
lazy from quorate.cluster.storage.errors import DirectoryInUse
lazy from quorate.cluster.storage.files import RealFiles


def with_coordinator[T](invocation: Invocation, work: Callable[[Client], Awaitable[T]]) -> T:
    """Like `Invocation.with_client`, but --data can also be the directory of an embedded node."""
    if not invocation.data or not exists(identity_file := invocation.directory() / "identity.json"):
        return invocation.with_client(work)
    path = identity_file.parent
    directory, identity, _ = DataDirectory.salvage(str(path), RealFiles())
    if identity != EMBEDDED:
        return invocation.with_client(work)
    if not is_own_file(identity_file):
        raise UsageError(f"{path} belongs to another user, who could not open the files that this command writes; run it as that user")
    if not directory.is_upgraded:
        raise UsageError(f"{path} was written by another release; first start its program with the release of this command")

    async def working() -> T:
        async with embedded(path, timeout=invocation.timeout) as client:
            return await work(client)

    try:
        return asyncio.run(working())
    except DirectoryInUse as error:
        raise DirectoryInUse(f"{path} is in use by process {error.details['pid']!s}; stop that program first") from None
