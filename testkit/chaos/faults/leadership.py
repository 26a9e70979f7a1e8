"""Injects `transfer` and `promote-by-hand`, which need only a client and are therefore possible on every target."""

from quorate.cluster.client import Client, connect
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.targets import Target
from quorate.errors import ChangeRefused
from quorate.protocols.core import ForcePrimary as Promotion
from quorate.testkit.chaos.faults.injection import Injection, Injector
from quorate.testkit.chaos.faults.kinds import Transfer
from quorate.testkit.chaos.faults.members import CHANGE_S, REQUEST_S, every_group


class LeadershipInjector(Injector):
    def __init__(self, cluster: Target) -> None:
        self._cluster = cluster

    async def begin(self, injection: Injection) -> None:
        async with connect(self._cluster.endpoints, timeout=REQUEST_S, credentials=self._cluster.credentials) as client:
            await (_transfer if isinstance(injection.fault, Transfer) else _promote_by_hand)(client, injection)

    async def end(self, injection: Injection) -> None:
        """Does nothing, because the new leader keeps its role."""


async def _transfer(client: Client, injection: Injection) -> None:
    before = (await client.status()).groups[DEFAULT_GROUP].leader
    await client.transfer_leadership(to=injection.nodes[0] if injection.nodes else "")
    injection.add("leaderships handed over", int(injection.nodes[:1] != (before,)))
    if leader := (await client.status()).groups[DEFAULT_GROUP].leader:  # Another fault may have deposed the new leader already.
        injection.nodes = (leader,)


async def _promote_by_hand(client: Client, injection: Injection) -> None:
    for name in injection.nodes:
        was_primary = all(group.role == "leader" for group in (await client.status(name)).groups.values())
        *others, default = await every_group(client)
        for group in others:
            try:
                await group.reconfigure(Promotion(name), timeout=CHANGE_S)
            # A group that was never written to refuses the promotion. The node must still be promoted in the other groups.
            except ChangeRefused as error:
                injection.notes.append(f"{name} is not the primary of every group: {error.message}")
        await default.reconfigure(Promotion(name), timeout=CHANGE_S)
        injection.add("primaries made by hand", int(not was_primary))
