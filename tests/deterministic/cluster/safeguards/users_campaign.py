"""What the campaigns of access control share: three simulated nodes with users, who repeat their actions while nodes crash and are cut off.

A node may use any version of the accounts from the last that it had confirmed when a request was sent, to the newest when the answer
comes. A request is served only if one of these allows it, and refused only if one does not.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, redirect_stderr, suppress
from io import StringIO
from random import Random
from typing import NamedTuple

from pytest import MonkeyPatch

from quorate.cluster.client.connection import Connection
from quorate.cluster.config.settings import AccessConfig
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import CLIENT_PORT
from tests.deterministic.cluster.safeguards.administrator import CERTIFIED, NAME, Administrator
from tests.deterministic.cluster.safeguards.certificates import use_certificates
from tests.support.cluster.safeguards.campaign import Violation, check_agreement, faults, settings, stored, wait_until

FAULTS_NS = 5 * SECOND
ANSWER_S = 0.2
"""How long a user waits for an answer."""
OTHER_NODE = "n9"
"""A machine that has a node certificate but is not a member."""
CERTIFICATES = {node: f"quorate:node:{node}" for node in ("n1", "n2", "n3", OTHER_NODE)}
CERTIFICATES |= {user: f"quorate:user:{user}" for user in (NAME, CERTIFIED)}


class Outcome(NamedTuple):
    trace_hash: str
    served: Counter[str]
    refused: Counter[str]


class Caller(NamedTuple):
    user: str
    secret: str
    """Empty if the caller logs in with its certificate."""
    node: str


class _ClusterWithUsers(SimulatedCluster):
    @property
    def groups(self):
        return *super().groups, ACCESS_GROUP


class UsersCampaign:
    """A subclass has `actions`, and notes in `violations` what it finds."""

    mode = "required"

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.rng = Random(f"{cluster.seed}/users")
        self.administrator = Administrator(cluster)
        self.is_on = True
        self.violations: list[str] = []
        self.served, self.refused = Counter(), Counter()

    @classmethod
    def run(cls, seed: int, engine: str = "raft") -> Outcome:
        """Runs the campaign, and raises Violation if a rule is broken. The service of OPAQUE_GROUP must be installed."""
        cluster = _ClusterWithUsers(seed, settings(engine=engine, groups=1, timeout_ms=200))
        with MonkeyPatch.context() as patch, redirect_stderr(StringIO()) as audit, cluster:
            use_certificates(patch, CERTIFICATES)
            for host in cluster.hosts.values():
                host.config = host.config.model_copy(update={"access": AccessConfig(mode=cls.mode, administrators=(NAME,))})
            campaign = cls(cluster)
            campaign.prepare(patch)
            campaign._run()
            check_agreement(cluster)
            for host in cluster.hosts.values():
                campaign.check_written(f"the disk of {host.name}", stored(host))
            campaign.check_written("the audit log", audit.getvalue().encode())
            return Outcome(cluster.trace.hash, campaign.served, campaign.refused)

    def prepare(self, patch: MonkeyPatch) -> None:
        """A hook that runs before the nodes start."""

    async def set_up(self) -> None:
        await self.administrator.set_up()

    def actions(self) -> Iterable[tuple[str, Callable[[], Awaitable[None]]]]:
        """Returns each action with the machine that repeats it."""
        raise NotImplementedError

    def check_written(self, place: str, data: bytes) -> None:
        for user, secrets in self.administrator.secrets.items():
            if any(secret.encode() in data for secret in secrets):
                raise Violation(f"secret stored: one of {user} is in {place}")

    def verdicts(self, caller: Caller, confirmed: dict[str, int], needs: frozenset) -> Iterator[bool]:
        """`confirmed` is the administrator's record at the time when the request was sent."""
        return (accounts.allow(caller.user, caller.secret, needs) for accounts in self.administrator.versions[confirmed[caller.node] :])

    @asynccontextmanager
    async def connection(self, node: str, on_notification=lambda *_: None):
        """The connection is not open if the node cannot be reached."""
        connection = Connection(on_notification=on_notification, on_closed=lambda *_: None)
        with suppress(OSError):
            await asyncio.wait_for(self.cluster.loop.create_connection(lambda: connection, node, CLIENT_PORT), ANSWER_S)
        yield connection
        connection.abort("the user leaves")

    def _run(self) -> None:
        cluster = self.cluster
        cluster.start()
        wait_until(cluster, "all groups are founded", cluster.has_converged)
        self._finish([self.administrator.process.spawn(self.set_up())])
        tasks = [cluster.loop.process(machine).spawn(self._repeat(action)) for machine, action in self.actions()]
        with faults(cluster):
            cluster.run_until(lambda: self.violations, FAULTS_NS)
        self.is_on = False
        self._finish(tasks)

    def _finish(self, tasks):
        wait_until(self.cluster, "all requests have ended", lambda: self.violations or all(task.done() for task in tasks))
        if self.violations:
            raise Violation(self.violations[0])
        for task in tasks:
            task.result()

    async def _repeat(self, action):
        while self.is_on:
            await action()


async def ask(connection: Connection, method: str, *params: object, within_s: float = ANSWER_S) -> object:
    """Sends a request and returns the reply or the error."""
    try:
        async with asyncio.timeout(within_s):
            return await connection.call(method, params, 0)
    except (QuorateError, TimeoutError) as error:
        return error
