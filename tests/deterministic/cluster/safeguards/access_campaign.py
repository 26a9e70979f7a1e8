"""Users make random requests while their permissions change, and machines that are not members attempt peer handshakes."""

import asyncio
from functools import partial

from quorate.cluster.client.attempts import NotSent
from quorate.cluster.peers.dialing import say_hello
from quorate.errors import BadRequest, Forbidden, Unavailable
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.streams import resolve
from tests.deterministic.cluster.safeguards.administrator import CERTIFIED, NAME, USERS
from tests.deterministic.cluster.safeguards.random_requests import VALUE, RandomRequests, Request, was_served
from tests.deterministic.cluster.safeguards.rights_model import NOTHING, of_key
from tests.deterministic.cluster.safeguards.users_campaign import OTHER_NODE, Caller, UsersCampaign, ask
from tests.support.cluster.safeguards.campaign import Violation

PAUSE_S_MAX = 0.04
"""The pause between two requests."""


class RightsCampaign(UsersCampaign):
    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self._requests = RandomRequests(self.rng)
        self._confirmed_before: dict[int, dict[str, int]] = {}
        """Keyed by request number."""
        self._refused_values: set[tuple[bytes, ...]] = set()
        self._caught_up: set[tuple[str, int]] = set()
        """The nodes and incarnations that have accepted a login."""

    def actions(self):
        yield NAME, self.administrator.change_something
        yield from ((user, partial(self._visit, user, node)) for user in USERS for node in self.cluster.hosts)
        yield from ((machine, partial(self._say_hello, machine)) for machine in (USERS[0], CERTIFIED, OTHER_NODE))

    # What users do

    async def _visit(self, user, node):
        """Uses one connection, sometimes with the previous token."""
        await asyncio.sleep(self.rng.uniform(0, 0.1))
        caller = Caller(user, "" if user == CERTIFIED else self.rng.choice(self.administrator.secrets[user][-2:]), node)
        async with self.connection(node, lambda _, method, params: self._on_events(caller, params[1])) as connection:
            is_logged_in = await self._ask(caller, connection, Request("login", ("login", "", caller.secret), NOTHING))
            while is_logged_in and self.is_on and connection.is_open and self.rng.random() > 0.02:
                request = self._requests.make(user)
                self._confirmed_before[self._requests.number] = self.administrator.confirmed
                await self._ask(caller, connection, request)
                await asyncio.sleep(self.rng.uniform(0, PAUSE_S_MAX))

    async def _say_hello(self, machine):
        """Sends a member's valid hello, but with this machine's certificate."""
        await asyncio.sleep(self.rng.uniform(0, 1))
        named, asked = self.rng.sample(list(self.cluster.hosts.values()), 2)
        if named.node is None or not named.node.groups:
            return
        try:
            await say_hello(named.node.opened.network.identity, asked.name, asked.config.peer_address, resolve=resolve)
        except BadRequest, OSError:
            return
        self.violations.append(f"impostor accepted: {asked.name} welcomed {machine} as {named.name}")

    # Checks of the responses

    async def _ask(self, caller, connection, request) -> bool:
        """Sends a request and returns whether it was served."""
        confirmed, life = self.administrator.confirmed, (caller.node, self.cluster.hosts[caller.node].life)
        had_caught_up = life in self._caught_up
        reply = await ask(connection, *request.call)
        if isinstance(reply, Forbidden):
            self._on_refused(caller, confirmed, request, reply)
        elif request.kind == "login" and had_caught_up and isinstance(reply, Unavailable) and not isinstance(reply, NotSent):
            self.violations.append(f"permissions lost: {caller}: {reply}")
        if isinstance(reply, Exception):
            return False
        self._caught_up.add(life)
        if was_served(request, reply):
            self._on_served(caller, confirmed, request, reply)
        return True

    def _on_refused(self, caller, confirmed, request, refusal):
        self.refused[request.kind] += 1
        self._refused_values.update(_values_in(request.call[-1]))
        if all(self.verdicts(caller, confirmed, request.needs | request.may_need)):
            self.violations.append(f"refused despite permission: {request.kind} by {caller}: {refusal}")

    def _on_served(self, caller, confirmed, request, reply):
        self.served[request.kind] += 1
        self._requests.on_served(caller.user, request, reply)
        needs = request.needs.union(*(of_key("read", group.decode(), key) for _, _, group, key in _values_in(reply)))
        if not any(self.verdicts(caller, confirmed, needs)):
            self.violations.append(f"served without permission: {request.kind} by {caller}: {request.call}")

    def _on_events(self, caller, batch):
        """An event is later than the request that wrote its value."""
        for number, _, group, key in _values_in(batch):
            self.served["event"] += 1
            if not any(self.verdicts(caller, self._confirmed_before[int(number)], of_key("read", group.decode(), key))):
                self.violations.append(f"served without permission: event of {key} to {caller}")

    def check_written(self, place: str, data: bytes) -> None:
        super().check_written(place, data)
        if refused := self._refused_values.intersection(_values_in(data)):
            raise Violation(f"refused and stored: {min(refused)} is in {place}")


def _values_in(data: object) -> list[tuple[bytes, ...]]:
    return VALUE.findall(data) if isinstance(data, bytes) else []
