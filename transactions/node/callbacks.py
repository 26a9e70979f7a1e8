"""Runs the branches of Quorate's own HTTP API by calling the services from the nodes.

The try phase is `POST <service>/<action>`. It is followed by a request to the same path plus `/confirm` or `/cancel`.

Invariant: a service is called only at the address that an operator has allowed. Any call can be retried. The request headers identify the
transaction and the branch.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from quorate.backoff import Backoff
from quorate.errors import BadRequest
from quorate.transactions.model.commands import Finish, Report
from quorate.transactions.model.header import HEADER, refused_of, votes_of
from quorate.transactions.model.records import AS_DECIDED, Branch, CallbackOptions, Mode, TransactionRecord
from quorate.transactions.model.responses import ResponseKind
from quorate.transactions.node.allowed_services import AllowedServices
from quorate.transactions.node.coordinator.driver import BranchOrder, ConnectedWorker, PhaseTwoDriver
from quorate.transactions.node.groups import CALL_TIMEOUT_S
from quorate.transactions.node.http_client import HttpClient, HttpRequest, NoResponse
lazy from quorate.transactions.model.log import CoordinatorLog

BRANCH_HEADER = "Quorate-Branch"
ACTION = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,39}")
"""The pattern of an action name. It is a single path segment, so it cannot escape the service's base URL."""
LEADER = "leader"
"""The worker id that is recorded for branches at HTTP services. It stands for whichever node is currently the leader."""
PHASE_TWO_TIMEOUT_S_MIN, PHASE_TWO_TIMEOUT_S_MAX = 10.0, 600.0
"""A confirm or cancel call may take as long as the transaction's timeout, within these bounds, and is then repeated."""
ATTEMPTS_MAX = 5
"""The maximum number of attempts at a try phase whose outcome is unknown. After that, the transaction is rolled back."""
TRY_BACKOFF_S = Backoff(0.2, 2.0)


class ServiceResponse(NamedTuple):
    kind: ResponseKind
    reason: str = ""
    votes: tuple[str, ...] = ()
    """The branches that the service has registered and prepared itself."""
    refused: tuple[str, ...] = ()
    """The branches that the service has registered itself and that had no effect."""


@dataclass(slots=True)
class Votes:
    """The results of the try phase at all services."""

    ready: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    """The branches that were definitely refused. The services have reserved nothing for these branches."""
    reason: str = ""
    """The reason given by the first service that did not vote yes."""


class Callbacks:
    """Makes the try, confirm and cancel calls."""

    def __init__(self, allowed: AllowedServices, client: HttpClient) -> None:
        self.allowed = allowed
        self.client = client

    async def call(self, gid: str, branch: Branch, step: str, timeout_s: float) -> ServiceResponse:
        """Calls the service once. The `step` argument is "/confirm", "/cancel", or an empty string for the try phase."""
        if not ACTION.fullmatch(branch.action):
            return ServiceResponse(ResponseKind.UNKNOWN, f"{branch.action!r:.80} is not a valid action name")
        path = f"/{branch.action}{step}"
        headers = {HEADER: gid, BRANCH_HEADER: branch.id, "Content-Type": "application/json"}
        if branch.trace:
            headers["traceparent"] = branch.trace
        await self.client.open()
        try:
            url = self.allowed.url_of(branch.resource) + path
            response = await self.client.send(HttpRequest(branch.resource, "POST", url, headers, branch.arguments, timeout_s))
            votes, refused = votes_of(gid, response.vote), refused_of(gid, response.vote)
        except BadRequest as error:
            return ServiceResponse(ResponseKind.UNKNOWN, f"service {branch.resource}: {error}")
        except NoResponse as error:
            return ServiceResponse(ResponseKind.UNKNOWN, str(error))
        reason = f"service {branch.resource} responded with {response.status} to POST {path}{response.text and f': {response.text}'}"
        if 200 <= response.status < 300:
            return (
                ServiceResponse(ResponseKind.DONE, votes=votes, refused=refused)
                if votes is not None
                else ServiceResponse(ResponseKind.UNKNOWN, f"{reason}, but voted no", refused=refused)
            )
        kind = {409: ResponseKind.REFUSED, 425: ResponseKind.WORKING}.get(response.status, ResponseKind.UNKNOWN)
        return ServiceResponse(kind, reason, refused=refused)

    async def ask(self, transaction: TransactionRecord, *, left: float) -> Votes:
        """Runs the try phase concurrently for all branches that need it. The `left` argument is the time limit in seconds."""
        votes = Votes()
        tried = []
        for branch in transaction.open_branches:
            if branch.mode == Mode.SERVICE:
                if branch.is_tried_at_commit:
                    tried.append(branch)
                else:
                    votes.ready.append(branch.id)
        results = await asyncio.gather(*(self._try(transaction.gid, branch, left) for branch in tried))
        for branch, result in zip(tried, results):
            votes.refused += result.refused
            if result.kind is ResponseKind.DONE:
                votes.ready += [branch.id, *result.votes]
            else:  # Even a refused branch is cancelled, because another attempt, possibly from another node, might take effect.
                votes.reason = votes.reason or result.reason
        return votes

    async def _try(self, gid: str, branch: Branch, left: float) -> ServiceResponse:
        result = ServiceResponse(ResponseKind.UNKNOWN, f"service {branch.resource} did not respond before the deadline")
        failure_count, pause = 0, TRY_BACKOFF_S.first
        try:
            async with asyncio.timeout(left):
                while True:
                    result = await self.call(gid, branch, "", left)
                    failure_count += result.kind is ResponseKind.UNKNOWN
                    if result.kind in (ResponseKind.DONE, ResponseKind.REFUSED) or failure_count >= ATTEMPTS_MAX:
                        return result
                    await asyncio.sleep(pause)
                    pause = TRY_BACKOFF_S.after(pause)
        except TimeoutError:
            return result


class LeaderWorker(ConnectedWorker):
    """The worker that represents the leader node itself. Unlike other workers, it never times out."""

    def is_gone(self, now_ms: int) -> bool:
        return False


class ServiceFinisher:
    """A worker of the driver that calls the confirm and cancel endpoints of services while this node is the leader.

    `on_undone` receives the gid of a transaction whose next branch can be undone.
    """

    def __init__(
        self, callbacks: Callbacks, driver: PhaseTwoDriver, log: Callable[[], CoordinatorLog], on_undone: Callable[[str], None]
    ) -> None:
        self._callbacks = callbacks
        self._driver = driver
        self._log = log
        self._on_undone = on_undone
        self._running: dict[tuple[str, str], asyncio.Task[None]] = {}
        self.offer()

    def offer(self) -> None:
        """Registers with the driver for the services that are allowed now."""
        self._driver.workers.pop(LEADER, None)
        if capabilities := frozenset(f"service:{name}" for name in self._callbacks.allowed.urls()):
            self._driver.on_worker(LeaderWorker(LEADER, capabilities, self._begin, 0))

    def close(self) -> None:
        for task in self._running.values():
            task.cancel()

    def _begin(self, order: BranchOrder) -> None:
        """Starts confirming or cancelling a branch, unless that is already in progress."""
        key = order.transaction.gid, order.branch.id
        if key not in self._running:
            task = self._running[key] = asyncio.create_task(self._execute(order))
            task.add_done_callback(lambda _: self._running.pop(key, None))

    async def _execute(self, order: BranchOrder) -> None:
        transaction, branch = order
        gid, state = transaction.gid, AS_DECIDED[transaction.state]
        try:
            await self._callbacks.client.open()
            if self._log().is_unreported(gid, branch.id):
                return
            options = CallbackOptions.of(branch)
            if options.is_confirmed if order.commit else options.is_cancelled:
                lasts_s = (transaction.deadline_ms - transaction.began_ms) / 1000
                timeout_s = min(max(lasts_s, PHASE_TWO_TIMEOUT_S_MIN), PHASE_TWO_TIMEOUT_S_MAX)
                result = await self._callbacks.call(gid, branch, "/confirm" if order.commit else "/cancel", timeout_s)
                if result.kind is not ResponseKind.DONE:
                    self._driver.on_failed(gid, branch.id, result.reason)
                    return
            if order.commit:
                self._log().finished(gid, branch.id, state)
            else:  # The branch before this one is waiting for the report.
                await self._log().write(Finish([Report(gid, branch.id, state, "")]), CALL_TIMEOUT_S)
                self._on_undone(gid)
        except Exception as error:
            self._driver.on_failed(gid, branch.id, f"{type(error).__name__}: {error}")
