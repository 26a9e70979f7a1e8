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
    from quorate.cluster.client.status import MemberStatus
    from quorate.protocols.core import Member

LOOK_S = 3.0
"""To find out how far a failed change came; an election takes a fraction of it."""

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


async def replace_everywhere(client: "Client", only: str, name: str, timeout_s: float) -> "Member":
    """Replaces a member whose disk was lost, and returns it as it was added again. `only` is the group that the user named, if any.

    This takes two changes in each group. If an attempt ends between them, the next attempt continues there."""
    found: dict[str, MemberStatus] = {}

    async def change(group: "Client") -> "Member":
        members = {member.name: member for member in await group.members()}
        if name in found and name not in members:
            # An earlier attempt removed it and was then interrupted.
            known = found[name]
            return await group.add_member(name, peer_address=known.peer_address, client_address=known.client_address)
        try:
            return await group.replace_member(name)
        except QuorateError as error:
            if name not in members:
                raise
            raise await _unfinished(group, name, members[name].client_address, error, min(LOOK_S, timeout_s)) from None

    async def is_done(group: "Client") -> bool:
        member = next((member for member in await group.members() if member.name == name), None)
        if member is None:
            return False
        found[name] = member
        return (await group.identity(member.client_address)).storage == member.storage

    return await in_every_group(client, only, change, is_done)


async def _unfinished(client: "Client", name: str, address: str, error: QuorateError, look_s: float) -> Exception:
    """The error for a failed replacement: of its two changes the first may have been made."""
    add = f"`quorate member add {name} --client {address}`"
    why = error.message.rstrip(".")
    try:
        is_member = any(member.name == name for member in await client.members(timeout=look_s))
    except QuorateError:
        return HintedError(Unfinished(f"{name} may be taken out: {why}"), f"if `quorate member list` is without {name}: {add}")
    if not is_member:
        return HintedError(Unfinished(f"{name} was taken out, but not added again: {why}"), add)
    return error
