"""In observe mode, an anonymous caller makes random requests. All are served and logged, except those that concern users."""

import asyncio
from functools import partial

from quorate.errors import Forbidden
from tests.deterministic.cluster.safeguards.random_requests import RandomRequests
from tests.deterministic.cluster.safeguards.rights_model import ADMINISTER
from tests.deterministic.cluster.safeguards.users_campaign import UsersCampaign, ask

STRANGER = "stranger"


class ObserveCampaign(UsersCampaign):
    mode = "observe"

    def actions(self):
        requests = RandomRequests(self.rng)
        return [(STRANGER, partial(self._visit, requests, node)) for node in self.cluster.hosts]

    async def _visit(self, requests, node):
        await asyncio.sleep(self.rng.uniform(0, 0.05))
        request = requests.make(STRANGER)
        async with self.connection(node) as connection:
            reply, listed = await ask(connection, *request.call), await ask(connection, "access_refused")
        if isinstance(reply, Forbidden):
            self.refused[request.kind] += 1
            if request.needs != ADMINISTER:
                self.violations.append(f"refused while observing: {request.kind}: {reply}")
        elif not isinstance(reply, Exception):
            self.served[request.kind] += 1
            if request.needs == ADMINISTER:
                self.violations.append(f"served without permission: {request.kind}")
            elif isinstance(listed, list) and request.call[0] not in [method for _, _, method, *_ in listed]:
                self.violations.append(f"refusal not listed: {request.call[0]} at {node}")
