"""The administrator of a campaign makes a sequence of random changes to users and roles, and tracks which ones each node has confirmed."""

import asyncio
from contextlib import suppress
from random import Random

from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access import secrets
from quorate.cluster.security.access.changes import Change
from quorate.errors import Unavailable, Uncertain
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from tests.deterministic.cluster.safeguards.random_requests import KEY_GROUPS, OPAQUE_GROUP, random_range
from tests.deterministic.cluster.safeguards.rights_model import Accounts

NAME = "ada"
CERTIFIED = "eve"
"""The user that logs in with a certificate. The others have tokens."""
USERS = ("shop", "mail", "bank", CERTIFIED)
ROLES = ("r1", "r2", "r3", "r4")
CHANGE_S = 60
"""Longer than all faults, so that the outcome of each change is known."""


class Administrator:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._rng = Random(f"{cluster.seed}/administrator")
        client, self.process = cluster.client(NAME)
        self._access = AccessAdministration(client, [NAME], CHANGE_S)
        self.versions = [Accounts({}, {}, {})]
        """A version is added as soon as a change is sent."""
        self.confirmed = dict.fromkeys(cluster.hosts, 0)
        """The oldest version that each node may still use."""
        self.secrets: dict[str, list[str]] = {user: [] for user in USERS}
        """All tokens and passwords that were ever made."""

    async def set_up(self) -> None:
        for role in ROLES:
            await self.change(Change.ALLOW, role, [grant for _ in range(4) for grant in self._grants()])
        await self.change(Change.ALLOW, "operator", [("operate", "", b"", b"")])
        await self.change(Change.ALLOW, "deputy", [("administer", "", b"", b"")])
        for user in USERS:
            await self._add(user)

    async def change_something(self) -> None:
        rng, now = self._rng, self.versions[-1]
        await asyncio.sleep(rng.uniform(0, 0.2))
        user, role = rng.choice(USERS), rng.choice(ROLES)
        not_modelled = Change.SET_PASSWORD, Change.LIMIT, Change.REMOVE_ROLE, Change.ADD_SIGNING_KEY
        match change := rng.choice([each for each in Change if each not in not_modelled]):
            case _ if user not in now.roles:
                await self._add(user)
            case Change.REMOVE_USER | Change.RETIRE_TOKEN:
                await self.change(change, user)
            case Change.ADD_TOKEN:
                await self.give_secret(Change.ADD_TOKEN, user)
            case Change.ALLOW:
                await self.change(change, role, self._grants())
            case Change.REVOKE if now.grants[role]:
                await self.change(change, role, [rng.choice(now.grants[role])])
            case _:
                await self.change(Change.SET_ROLES, user, self._roles())

    async def _add(self, user):
        await self.change(Change.ADD_USER, user, self._roles())
        await self.give_secret(Change.ADD_TOKEN, user)

    async def give_secret(self, change: Change, user: str) -> None:
        self.secrets[user].append(secret := self._rng.randbytes(16).hex())
        await self.change(change, user, secret)

    def _roles(self):
        return [*self._rng.sample(ROLES, 2), *self._rng.choices(([], ["operator"], ["deputy"]), (6, 4, 1))[0]]

    def _grants(self):
        group = self._rng.choice((*KEY_GROUPS, OPAQUE_GROUP, ACCESS_GROUP))
        bounds = (b"", b"") if self._rng.random() < (0.1 if group in KEY_GROUPS else 0.5) else random_range(self._rng)
        return [(verb, group, *bounds) for verb in self._rng.choice((["read"], ["write"], ["read", "write"], ["read", "write"]))]

    async def change(self, change: Change, name: str, *arguments: object) -> None:
        self.versions.append(self.versions[-1].after(change, name, *arguments[:1]))
        digest = {Change.ADD_TOKEN: secrets.token_digest, Change.SET_PASSWORD: secrets.password_digest}.get(change)
        sent = [digest(*arguments)] if digest else arguments
        unconfirmed = None
        while unconfirmed is None:
            with suppress(Unavailable, Uncertain):  # raised by the request for the members, which comes first and has a short timeout
                unconfirmed = await self._access.change(change, name, *sent)
        self.confirmed = {node: old if node in unconfirmed else len(self.versions) - 1 for node, old in self.confirmed.items()}
