"""Callers log in with correct, former and other users' passwords, also in bursts, while the passwords change.

The thread that checks them is simulated, and a fast hash stands in for scrypt.
"""

import asyncio
import hashlib
from functools import partial
from types import SimpleNamespace

from quorate.cluster.security.access import secrets
from quorate.cluster.security.access.changes import Change
from quorate.errors import Forbidden, Overloaded
from tests.deterministic.cluster.safeguards.administrator import CERTIFIED, NAME, USERS
from tests.deterministic.cluster.safeguards.rights_model import OPERATE
from tests.deterministic.cluster.safeguards.users_campaign import Caller, UsersCampaign, ask

OWNERS = [user for user in USERS if user != CERTIFIED]
CHECK_S = 0.02
QUEUE_MAX = 32
LOGIN_S = 2 * QUEUE_MAX * CHECK_S


class PasswordCampaign(UsersCampaign):
    def prepare(self, patch):
        fast = SimpleNamespace(sha256=hashlib.sha256, scrypt=lambda password, salt, **_: hashlib.sha256(salt + password).digest())
        patch.setattr(secrets, "hashlib", fast)
        patch.setattr(secrets, "ThreadPoolExecutor", lambda *_: _Thread(self.violations))

    async def set_up(self):
        await self.administrator.change(Change.ALLOW, "operator", [("operate", "", b"", b"")])
        for user in USERS:
            await self.administrator.change(Change.ADD_USER, user, ["operator"])
        for user in OWNERS:
            await self.administrator.give_secret(Change.SET_PASSWORD, user)

    def actions(self):
        yield NAME, self._change_a_password
        yield "crowd", self._guess_in_a_crowd
        yield from ((machine, partial(self._visit, machine, node)) for machine in USERS for node in self.cluster.hosts)

    async def _change_a_password(self):
        await asyncio.sleep(self.rng.uniform(0, 0.4))
        await self.administrator.give_secret(Change.SET_PASSWORD, self.rng.choice(OWNERS))

    async def _guess_in_a_crowd(self):
        await asyncio.sleep(self.rng.uniform(1, 3))
        node, user = self.rng.choice(list(self.cluster.hosts)), self.rng.choice(OWNERS)
        await asyncio.gather(*(self._come("crowd", Caller(user, f"guess {number}", node)) for number in range(QUEUE_MAX + 8)))

    async def _visit(self, machine, node):
        await asyncio.sleep(self.rng.uniform(0, 0.1))
        user = self.rng.choice(OWNERS)
        owner = self.rng.choice([user] * 6 + OWNERS)
        await self._come(machine, Caller(user, self.rng.choice(self.administrator.secrets[owner][-2:]), node))

    async def _come(self, machine, caller):
        async with self.connection(caller.node) as connection:
            call = "login", caller.user, caller.secret
            while await self._is_served(machine, caller, connection, call) and self.is_on and self.rng.random() > 0.05:
                await asyncio.sleep(self.rng.uniform(0, 0.1))
                call = ("security",)

    async def _is_served(self, machine, caller, connection, call):
        confirmed = self.administrator.confirmed
        reply = await ask(connection, *call, within_s=LOGIN_S)
        verdicts = list(self.verdicts(caller, confirmed, OPERATE))
        if isinstance(reply, Forbidden | Overloaded):
            self.refused["crowd" if isinstance(reply, Overloaded) else "two users" if machine == CERTIFIED else call[0]] += 1
        if isinstance(reply, Forbidden) and all(verdicts) and machine != CERTIFIED:
            self.violations.append(f"refused with the password: {call[0]} by {caller}: {reply}")
        if isinstance(reply, Exception):
            return False
        self.served[call[0]] += 1
        if machine == CERTIFIED:
            self.violations.append(f"two users on one connection: {machine} and {caller}")
        if not any(verdicts):
            self.violations.append(f"served without the password: {call[0]} by {caller}")
        return True


class _Thread:
    """Runs jobs sequentially, each in CHECK_S."""

    def __init__(self, violations):
        self._violations, self._turn, self._count = violations, asyncio.Lock(), 0

    def submit(self, work, *arguments):
        self._count += 1
        if self._count > QUEUE_MAX:
            self._violations.append(f"unbounded queue: {self._count} passwords wait")
        return asyncio.create_task(self._do(work, arguments))

    async def _do(self, work, arguments):
        async with self._turn:
            await asyncio.sleep(CHECK_S)
        self._count -= 1
        return work(*arguments)
