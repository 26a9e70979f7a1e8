"""Applies a membership change to every group of the cluster, one group at a time.

The default group is changed last, because it determines which nodes belong to the cluster. A node therefore joins only after all groups
know its disk, and leaves only after no group needs it. Rerunning an interrupted command skips the groups that are already done.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from quorate.cli.exits import HintedError, Unfinished
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import QuorateError

if TYPE_CHECKING:
    from quorate.cluster.client import Client
    from quorate.cluster.client.status import MemberStatus
    from quorate.protocols.core import Member

PROGRESS_CHECK_TIMEOUT_S = 3.0
"""The timeout for checking how far a failed change progressed. It is much longer than an election."""

T = TypeVar("T")


async def in_every_group(
    client: "Client", only: str, change: "Callable[[Client], Awaitable[T]]", is_done: "Callable[[Client], Awaitable[bool]]"
) -> T:
    """Applies `change` to each group that still needs it, or only to the group of `client` if `only` is set.

    If the change fails in a later group, the Unfinished error lists the groups that were changed.
    """
    further = [] if only else sorted(set((await client.status()).groups) - {DEFAULT_GROUP})
    if not further:
        return await change(client)
    groups = [client.group(name) for name in (*further, DEFAULT_GROUP)]
    pending = [(name, group) for name, group in zip((*further, DEFAULT_GROUP), groups) if not await is_done(group)]
    changed: list[str] = []
    result: T
    for name, group in pending or [
        (DEFAULT_GROUP, groups[-1])
    ]:  # If all groups are done, the default group provides the result or the error.
        try:
            result = await change(group)
        except (QuorateError, HintedError) as error:
            if not changed:
                raise
            reason = error.error if isinstance(error, HintedError) else error
            again = "run the same command again to continue where it stopped"
            raise HintedError(Unfinished(f"the change was applied in {', '.join(changed)}, but not in {name}: {reason}"), again) from None
        changed.append(name)
    return result


async def replace_everywhere(client: "Client", only: str, name: str, timeout_s: float) -> "Member":
    """Replaces a member whose disk was lost, and returns the re-added member. `only` is the group that the user specified, if any.

    A replacement consists of two changes in each group. If an attempt is interrupted between them, the next attempt resumes there.
    """
    found: dict[str, MemberStatus] = {}

    async def change(group: "Client") -> "Member":
        members = {member.name: member for member in await group.members()}
        if name in found and name not in members:
            # An earlier attempt removed the member and was then interrupted.
            known = found[name]
            return await group.add_member(name, peer_address=known.peer_address, client_address=known.client_address)
        try:
            return await group.replace_member(name)
        except QuorateError as error:
            if name not in members:
                raise
            raise await _replacement_error(
                group, name, members[name].client_address, error, min(PROGRESS_CHECK_TIMEOUT_S, timeout_s)
            ) from None

    async def is_done(group: "Client") -> bool:
        member = next((member for member in await group.members() if member.name == name), None)
        if member is None:
            return False
        found[name] = member
        return (await group.identity(member.client_address)).storage == member.storage

    return await in_every_group(client, only, change, is_done)


async def _replacement_error(client: "Client", name: str, address: str, error: QuorateError, check_timeout_s: float) -> Exception:
    """Returns the error for a failed replacement. The first of its two changes, the removal, may have been applied."""
    add = f"`quorate member add {name} --client {address}`"
    reason = error.message.rstrip(".")
    try:
        is_member = any(member.name == name for member in await client.members(timeout=check_timeout_s))
    except QuorateError:
        return HintedError(
            Unfinished(f"{name} may have been removed: {reason}"), f"if `quorate member list` does not show {name}, run {add}"
        )
    if not is_member:
        return HintedError(Unfinished(f"{name} was removed, but not added again: {reason}"), add)
    return error
