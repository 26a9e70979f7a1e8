"""A change of the members made in every group of the cluster, one group after the other.

The default group comes last. It decides which nodes belong to the cluster, so a node joins when all groups know its disk, and leaves when
no group needs it any more. After an interrupted change the same command continues: groups that are done are skipped."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from quorate.cli.exits import HintedError, Unfinished
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import QuorateError

if TYPE_CHECKING:
    from quorate.cluster.client import Client

T = TypeVar("T")


async def in_every_group(
    client: "Client", only: str, change: "Callable[[Client], Awaitable[T]]", is_done: "Callable[[Client], Awaitable[bool]]"
) -> T:
    """Make `change` wherever it is not done, or only in the group of `client`, if one was named. Unfinished names the groups that are
    done."""
    further = [] if only else sorted(set((await client.status()).groups) - {DEFAULT_GROUP})
    if not further:
        return await change(client)
    groups = [client.group(name) for name in (*further, DEFAULT_GROUP)]
    left = [(name, group) for name, group in zip((*further, DEFAULT_GROUP), groups) if not await is_done(group)]
    made: list[str] = []
    result: T
    for name, group in left or [(DEFAULT_GROUP, groups[-1])]:  # where nothing is left, the last one says what it thinks of that
        try:
            result = await change(group)
        except (QuorateError, HintedError) as error:
            if not made:
                raise
            why = error.error if isinstance(error, HintedError) else error
            again = "the same command again: it goes on where this one stopped"
            raise HintedError(Unfinished(f"done in {', '.join(made)}, but not in {name}: {why}"), again) from None
        made.append(name)
    return result
