"""Applies a membership change to every replication group of the cluster, one group at a time.

The default group is changed last, because it determines which nodes belong to the cluster. A node therefore joins only after all groups
have recorded its storage ID, and leaves only after all groups have removed it. Rerunning an interrupted command skips the groups that have
already been changed.
"""

from collections.abc import Awaitable, Callable

from quorate.cli.exits import HintedError, Unfinished
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import QuorateError
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.status import MemberStatus
lazy from quorate.protocols.core import Member

PROGRESS_CHECK_TIMEOUT_S = 3.0
"""The timeout of the query that checks whether a failed change was partly applied. It is much longer than an election takes."""


async def in_every_group[T](
    client: Client, only: str, change: Callable[[Client], Awaitable[T]], is_done: Callable[[Client], Awaitable[bool]]
) -> T:
    """Applies a change to every replication group that still needs it, according to `is_done`.

    If the user specified a group (`only`), changes only that group, through `client`. If the change fails after some groups have been
    changed, the resulting `Unfinished` error lists those groups.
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
    ]:  # If no group needs the change, send it to the default group anyway, to obtain a result or an error to report.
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


async def replace_everywhere(client: Client, only: str, name: str, timeout_s: float) -> Member:
    """Replaces a member whose disk was lost, and returns the re-added member. `only` is the group that the user specified, if any.

    In each group, the member is first removed and then added again. If an attempt is interrupted after the removal, the next attempt
    continues by adding the member.
    """
    found: dict[str, MemberStatus] = {}

    async def change(group: Client) -> Member:
        members = {member.name: member for member in await group.members()}
        if name in found and name not in members:
            # An earlier attempt removed the member and was then interrupted.
            known = found[name]
            return await group.add_member(
                name, peer_address=known.peer_address, client_address=known.client_address, promote=known.voter or known.promote, force=True
            )
        try:
            return await group.replace_member(name)
        except QuorateError as error:
            if name not in members:
                raise
            raise await _replacement_error(group, members[name], error, min(PROGRESS_CHECK_TIMEOUT_S, timeout_s)) from None

    async def is_done(group: Client) -> bool:
        member = next((member for member in await group.members() if member.name == name), None)
        if member is None:
            return False
        found[name] = member
        return (await group.identity(member.client_address)).storage == member.storage

    return await in_every_group(client, only, change, is_done)


async def _replacement_error(client: Client, old: MemberStatus, error: QuorateError, check_timeout_s: float) -> Exception:
    """Returns the error to report for a failed replacement, after checking whether the member has already been removed."""
    name = old.name
    add = f"`quorate member add {name} --client {old.client_address}{'' if old.voter or old.promote else ' --learner'}`"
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
