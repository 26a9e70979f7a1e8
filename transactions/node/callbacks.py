"""Runs branches in HTTP services by calling the services from the nodes.

The try phase is `POST <service>/<action>`. It is followed by a request to the same path plus `/confirm` or `/cancel`.

Invariant: a service is called only at its configured address, and redirects are not followed. Any call can be retried. The request headers
identify the transaction and the branch.
"""

import asyncio
import re
import ssl
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import Enum
from types import TracebackType
from typing import NamedTuple

from aiohttp import ClientError, ClientSession, ClientTimeout, DummyCookieJar, TCPConnector
from msgpack import packb, unpackb

from quorate.backoff import Backoff
from quorate.cluster.client.client import TIMEOUT_S
from quorate.cluster.node.member_client import MemberClient
from quorate.cluster.node.services import HostingNode
from quorate.cluster.security.tls.contexts import FileReloader, TlsFiles
from quorate.cluster.security.tls.credentials import files_of
from quorate.errors import QuorateError
from quorate.tasks import cancel_all
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.header import HEADER, refused_of, votes_of
from quorate.transactions.model.records import AS_DECIDED, GROUP, Branch, Mode, TransactionRecord
from quorate.transactions.node.coordinator.driver import BranchOrder, ConnectedWorker, PhaseTwoDriver

BRANCH_HEADER = "Quorate-Branch"
ACTION = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,39}")
"""The pattern of an action name. It is a single path segment, so it cannot escape the service's base URL."""
LEADER = "leader"
"""The worker id that is recorded for branches at HTTP services. It stands for whichever node is currently the leader."""
CALL_TIMEOUT_S = 10.0
"""The timeout of one call. A service that needs longer responds with HTTP status 425 and is called again."""
CALLS_MAX = 64
"""The maximum number of concurrent calls to one service, so that a slow service cannot exhaust this node's resources."""
ATTEMPTS_MAX = 5
"""The maximum number of attempts at a try phase whose outcome is unknown. After that, the transaction is rolled back."""
TRY_BACKOFF_S = Backoff(0.2, 2.0)
RESPONSE_BYTES_MAX = 500
"""The maximum number of bytes that are read from a response body, for use in error messages."""


class CallbackOptions(NamedTuple):
    """Specifies which callbacks a branch needs. The log stores this record as the branch's details."""

    is_tried: bool = True
    """True if the node runs the try phase. If False, the committing client has already called the service, and the branch is treated as
    having voted yes.
    """
    is_confirmed: bool = True
    is_cancelled: bool = True

    def packed(self) -> bytes:
        details: bytes = packb(self)
        return details

    @classmethod
    def of(cls, branch: Branch) -> CallbackOptions:
        return cls(*unpackb(branch.details)) if branch.details else cls()


class ResponseKind(Enum):
    """The meaning of a service's response."""

    DONE = "done"
    REFUSED = "refused"
    WORKING = "in progress"
    UNKNOWN = "unknown"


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
    """The HTTP client with which one node calls the services. Leaving the `async with` block closes its connections."""

    def __init__(self, addresses: Mapping[str, str], tls: TlsFiles | None = None) -> None:
        """Creates the client. With `tls`, it trusts the cluster's CA and presents the node's certificate to HTTPS services that request
        one.
        """
        self._tls = FileReloader(tls, lambda files: files.load_into(ssl.create_default_context())) if tls else None
        self._addresses = addresses
        self._limits = {name: asyncio.Semaphore(CALLS_MAX) for name in addresses}
        # Each service is limited by its semaphore. aiohttp's default limit of 100 connections is shared, so slow services would use it up.
        self._session = ClientSession(
            connector=TCPConnector(limit=0), timeout=ClientTimeout(total=CALL_TIMEOUT_S), cookie_jar=DummyCookieJar()
        )

    async def __aenter__(self) -> Callbacks:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._session.close()

    async def call(self, gid: str, branch: Branch, step: str) -> ServiceResponse:
        """Calls the service once. The `step` argument is "/confirm", "/cancel", or an empty string for the try phase."""
        address = self._addresses.get(branch.resource)
        if address is None:
            return ServiceResponse(ResponseKind.UNKNOWN, f"service {branch.resource} is not in this node's configuration")
        if not ACTION.fullmatch(branch.action):
            return ServiceResponse(ResponseKind.UNKNOWN, f"{branch.action!r:.80} is not a valid action name")
        path = f"/{branch.action}{step}"
        headers = {HEADER: gid, BRANCH_HEADER: branch.id, "Content-Type": "application/json"}
        if branch.trace:
            headers["traceparent"] = branch.trace
        context: ssl.SSLContext | bool = self._tls.current() if self._tls else True
        try:
            async with (
                self._limits[branch.resource],
                self._session.post(address + path, data=branch.arguments, headers=headers, allow_redirects=False, ssl=context) as response,
            ):
                body = (await response.content.read(RESPONSE_BYTES_MAX)).decode("utf-8", "replace").strip()
                header = response.headers.get(HEADER)
                status, votes, refused = response.status, votes_of(gid, header), refused_of(gid, header)
        except QuorateError as error:
            return ServiceResponse(ResponseKind.UNKNOWN, f"service {branch.resource}: {error}")
        except (ClientError, TimeoutError, OSError) as error:
            what = "timed out" if isinstance(error, TimeoutError) else f"cannot be reached: {error}"
            return ServiceResponse(ResponseKind.UNKNOWN, f"service {branch.resource} {what}")
        reason = f"service {branch.resource} responded with {status} to POST {path}{f': {body}' if body else ''}"
        if 200 <= status < 300:
            return (
                ServiceResponse(ResponseKind.DONE, votes=votes, refused=refused)
                if votes is not None
                else ServiceResponse(ResponseKind.UNKNOWN, f"{reason}, but voted no", refused=refused)
            )
        kind = {409: ResponseKind.REFUSED, 425: ResponseKind.WORKING}.get(status, ResponseKind.UNKNOWN)
        return ServiceResponse(kind, reason, refused=refused)

    async def ask(self, transaction: TransactionRecord, *, left: float) -> Votes:
        """Runs the try phase concurrently for all branches that need it. The `left` argument is the time limit in seconds."""
        votes = Votes()
        tried = []
        for branch in transaction.open_branches:
            if branch.mode == Mode.SERVICE:
                if CallbackOptions.of(branch).is_tried:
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
                    result = await self.call(gid, branch, "")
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
    """A worker of the driver that calls the confirm and cancel endpoints of services while this node is the leader."""

    def __init__(self, services: Iterable[str], callbacks: Callbacks, driver: PhaseTwoDriver, log: Callable[[], Administration]) -> None:
        self._callbacks = callbacks
        self._driver = driver
        self._log = log
        self._running: dict[tuple[str, str], asyncio.Task[None]] = {}
        driver.on_worker(LeaderWorker(LEADER, frozenset(f"service:{name}" for name in services), self._begin, 0))

    async def close(self) -> None:
        await cancel_all(*self._running.values())

    def _begin(self, order: BranchOrder) -> None:
        """Starts confirming or cancelling a branch, unless that is already in progress."""
        key = order.transaction.gid, order.branch.id
        if key not in self._running:
            task = self._running[key] = asyncio.create_task(self._execute(order))
            task.add_done_callback(lambda _: self._running.pop(key, None))

    async def _execute(self, order: BranchOrder) -> None:
        gid, branch = order.transaction.gid, order.branch
        try:
            if self._log().is_unreported(gid, branch.id):
                return
            options = CallbackOptions.of(branch)
            if options.is_confirmed if order.commit else options.is_cancelled:
                result = await self._callbacks.call(gid, branch, "/confirm" if order.commit else "/cancel")
                if result.kind is not ResponseKind.DONE:
                    self._driver.on_failed(gid, branch.id, result.reason)
                    return
            self._log().finished(gid, branch.id, AS_DECIDED[order.transaction.state])
        except Exception as error:
            self._driver.on_failed(gid, branch.id, f"{type(error).__name__}: {error}")


class NodeClients:
    """Holds the two clients that a node uses: one for the coordinator's log, and one for the HTTP services. Each client is opened on first
    use and closed when the node stops.
    """

    def __init__(self, node: HostingNode, services: Mapping[str, str]) -> None:
        self._node = node
        self._services = services
        self._log: Administration | None = None
        self._callbacks: Callbacks | None = None

    def log(self) -> Administration:
        """Returns the client of the coordinator's log. Raises Unavailable while this node does not know the cluster's members."""
        if self._log is None:
            client = MemberClient(self._node, GROUP, TIMEOUT_S, exactly_once=False)
            self._node.start(_keep_open(client))
            self._log = Administration(client)
        return self._log

    def callbacks(self) -> Callbacks:
        if self._callbacks is None:
            self._callbacks = Callbacks(self._services, files_of(self._node.credentials))
            self._node.start(_keep_open(self._callbacks))
        return self._callbacks


async def _keep_open(connection: AbstractAsyncContextManager[object]) -> None:
    async with connection:
        await asyncio.Event().wait()
