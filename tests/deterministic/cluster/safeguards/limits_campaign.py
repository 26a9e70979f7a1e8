"""Two greedy users take all that they can get, one with limits of its own and one without; a modest one must not be refused.

A user's share of connections, sessions, leases and watches is computed from a capacity of CAPACITY each.
"""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

from quorate.cluster.kv import permissions, watches
from quorate.cluster.kv_api import commands
from quorate.cluster.node import security
from quorate.cluster.node.ports import CONNECTIONS_MAX
from quorate.cluster.node.rpc import log_permissions
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.access import control
from quorate.cluster.security.access.changes import Change
from quorate.errors import Overloaded
from quorate.protocols.shared import sessions
from tests.deterministic.cluster.safeguards.administrator import USERS
from tests.deterministic.cluster.safeguards.random_requests import TTL_MS
from tests.deterministic.cluster.safeguards.users_campaign import UsersCampaign, ask

LIMITED, UNLIMITED, MODEST = USERS[:3]
CAPACITY = 12
CONNECTIONS, RATE = 3, 20
"""The limits of LIMITED."""
LOGIN_S_MAX = 0.5
SHARES = {
    (log_permissions, "SESSIONS_PER_USER_MAX"): log_permissions.SESSIONS_MAX,
    (permissions, "LEASES_PER_USER_MAX"): permissions.LEASES_MAX,
    (watches, "WATCHES_PER_USER_MAX"): watches.WATCHERS_MAX,
}
"""The limits, each with the capacity of which it is a share."""


class LimitsCampaign(UsersCampaign):
    def prepare(self, patch):
        for (module, share), whole in SHARES.items():
            patch.setattr(module, share, getattr(module, share) * CAPACITY // whole)
        patch.setattr(control, "LOGIN_S_MAX", LOGIN_S_MAX)
        patch.setattr(
            security,
            "AccessControl",
            lambda connections_max, **rest: control.AccessControl(connections_max=connections_max * CAPACITY // CONNECTIONS_MAX, **rest),
        )

    async def set_up(self):
        administrator = self.administrator
        grants = [("operate", "", b"", b""), *((verb, DEFAULT_GROUP, b"", b"") for verb in ("read", "write"))]
        await administrator.change(Change.ALLOW, "all", grants)
        for user in (LIMITED, UNLIMITED, MODEST):
            await administrator.change(Change.ADD_USER, user, ["all"])
            await administrator.give_secret(Change.ADD_TOKEN, user)
        await administrator.change(Change.LIMIT, LIMITED, CONNECTIONS, RATE)

    def actions(self):
        deeds = {
            LIMITED: [partial(self._take_connections, LIMITED, CONNECTIONS), self._flood],
            UNLIMITED: [partial(self._take_connections, UNLIMITED, CAPACITY - 1), *(partial(self._take, kind) for kind in self._takers())],
            MODEST: [self._ask_modestly],
            "stranger": [self._stay_without_user],
        }
        return [(machine, partial(self._do_one, each, node)) for machine, each in deeds.items() for node in self.cluster.hosts]

    async def _do_one(self, deeds, node):
        await asyncio.sleep(self.rng.uniform(0.05, 0.2))
        await self.rng.choice(deeds)(node)

    async def _log_in(self, connection, user):
        return await ask(connection, "login", "", self.administrator.secrets[user][-1])

    def _count_served(self, kind, replies):
        self.refused[kind] += sum(isinstance(reply, Overloaded) for reply in replies)
        self.served[kind] += (count := sum(not isinstance(reply, Exception) for reply in replies))
        return count

    async def _take_connections(self, user, allowed, node):
        life = self.cluster.hosts[node].life
        async with AsyncExitStack() as stack:
            replies = [await self._log_in(await stack.enter_async_context(self.connection(node)), user) for _ in range(allowed + 1)]
        if self._count_served("connections", replies) > allowed and life == self.cluster.hosts[node].life:
            self.violations.append(f"too many connections: {user} has {len(replies)} to {node}")

    async def _flood(self, node):
        """The requests of one second may come at once. A renewal is served all the same."""
        async with self.connection(node) as connection:
            await self._log_in(connection, LIMITED)
            began_s = self.cluster.loop.time()
            *replies, renewal = await asyncio.gather(
                *(ask(connection, "security") for _ in range(3 * RATE)), ask(connection, "keep_alive", DEFAULT_GROUP, 1)
            )
        if (count := self._count_served("requests", replies)) > RATE * (1 + self.cluster.loop.time() - began_s) + 1:
            self.violations.append(f"too many requests: {count} at once at {node}")
        if isinstance(renewal, Overloaded) and "per second" in str(renewal):
            self.violations.append(f"renewal starved: {renewal}")

    def _takers(self):
        """Returns functions that each request one more resource."""
        return {
            "sessions": lambda: ("propose", DEFAULT_GROUP, sessions.open_session(self.rng.randbytes(sessions.NONCE_BYTES), TTL_MS)),
            "leases": lambda: ("propose", DEFAULT_GROUP, sessions.plain(commands.encode(commands.lease_grant(TTL_MS)))),
            "watches": lambda: ("watch", DEFAULT_GROUP, self.rng.getrandbits(30), commands.encode(commands.watch(b"", b"")), True),
        }

    async def _take(self, kind, node):
        async with self.connection(node) as connection:
            await self._log_in(connection, UNLIMITED)
            count = self._count_served(kind, [await ask(connection, *self._takers()[kind]()) for _ in range(CAPACITY)])
        if (count if kind == "watches" else self.served[kind]) >= CAPACITY:  # watches end with their connection
            self.violations.append(f"pool exhausted: {kind}")

    async def _ask_modestly(self, node):
        async with self.connection(node) as connection:
            replies = [await self._log_in(connection, MODEST), await ask(connection, "security")]
        self._count_served("modest", replies)
        self.violations += [f"modest user refused: {reply}" for reply in replies if isinstance(reply, Overloaded)]

    async def _stay_without_user(self, node):
        async with self.connection(node) as connection:
            await asyncio.sleep(2 * LOGIN_S_MAX)
            if not isinstance(await ask(connection, "ping"), Exception):
                self.violations.append(f"anonymous connection kept: at {node}")
