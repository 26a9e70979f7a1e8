"""`Coordinator`, the application's client of the replicated coordinator. It starts what runs in the background, and delegates."""

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from secrets import token_hex
from types import TracebackType
from typing import TYPE_CHECKING, Literal, ParamSpec, TypeVar, overload

from quorate.cluster.client import Client, connect
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.transactions.actions.actions import Step
from quorate.transactions.actions.functions import name_of
from quorate.transactions.client.answering import Answering
from quorate.transactions.client.http import HTTPX, Middleware, aiohttp_client, aiohttp_server
from quorate.transactions.client.joining import JoinedTransaction
from quorate.transactions.client.participants import Participants
from quorate.transactions.client.participation import Participation, current, current_participation
from quorate.transactions.client.transaction import Transaction
from quorate.transactions.client.verdicts import wait_for_verdict
from quorate.transactions.client.worker import Worker
from quorate.transactions.errors import Outcome
from quorate.transactions.header import Invitation
from quorate.transactions.log import CALL_S, OUTCOMES, CoordinatorLog
from quorate.transactions.records import GROUP
from quorate.transactions.resources import check_name
from quorate.transactions.topics.client.branch import TopicsResource
from quorate.transactions.topics.client.topics import LEASE_S, WINDOW, TopicMessage, Topics
from quorate.transactions.topics.operations import Send

if TYPE_CHECKING:
    from sqlalchemy.engine import URL
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

    from quorate.transactions.api.declared_database import Database
    from quorate.transactions.client.keys import Keys

P = ParamSpec("P")
T = TypeVar("T")
S = TypeVar("S", bound="AsyncSession")

TIMEOUT_S = 30.0
"""Of a transaction that names none."""
DATA = "./.quorate"


class Coordinator:
    """Declare databases and actions, then `async with` it. `endpoints` are those of a cluster, or a Client of one. Without either, the
    coordinator runs in this process, and keeps its log in `data`.

    Every process that declares a database or an action also finishes what other processes have left there."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | Client | None = None,
        *,
        data: str | os.PathLike[str] = DATA,
        make_id: Callable[[int], str] = token_hex,
    ) -> None:
        self._endpoints = endpoints
        self._data = data
        self._make_id = make_id
        self._participants = Participants()
        self._messages = TopicsResource()
        self._participants.add_resource(self._messages)
        self._log: CoordinatorLog | None = None
        self._cluster: Client | None = None
        self._running = AsyncExitStack()

    # Declarations

    @overload
    def database(self, name: str, url: "str | URL | AsyncEngine", *, mode: Literal["xa", "at", "local"]) -> "Database[AsyncSession]": ...

    @overload
    def database(self, name: str, url: Callable[..., S], *, mode: Literal["xa", "at", "local"]) -> "Database[S]": ...

    @overload
    def database(
        self, name: str, url: "str | URL | AsyncEngine", *, mode: Literal["xa", "at", "local"], sessionmaker: Callable[..., S]
    ) -> "Database[S]": ...

    def database(
        self,
        name: str,
        url: "str | URL | AsyncEngine | Callable[..., AsyncSession]",
        *,
        mode: Literal["xa", "at", "local"],
        sessionmaker: "Callable[..., AsyncSession] | None" = None,
    ) -> "Database[AsyncSession]":
        """Declares a database under a name that is the same in every process. Raises BadRequest if the declaration cannot work.

        `url` is a URL, an AsyncEngine, or an async_sessionmaker that is bound to one. `sessionmaker` is an async_sessionmaker or a subclass
        of AsyncSession, from which the sessions of this database get their class and options.

        With `mode="xa"`, sessions and actions are prepared and wait for the decision (2PC). With `mode="at"`, sessions commit at once and
        are undone from row images. With `mode="local"`, actions commit at once and are confirmed or cancelled later (TCC), or a single
        session commits together with messages."""
        from quorate.transactions.api.declared_database import Database

        self._check_declaring(f"database {name!r}")
        return Database(check_name(name, "database"), url, mode, self._participants, self._current, self._check_declaring, sessionmaker)

    def finish_branches_in(self, name: str, url: "str | AsyncEngine") -> None:
        """Declare a database, of whatever mode, in which this process only finishes what others have left."""
        from quorate.transactions.at.resource_manager import ATDatabase

        self._check_declaring(f"database {name!r}")
        self._participants.add_resource(ATDatabase(check_name(name, "database"), url, only_finishes=True))

    def keys(self, group: str = DEFAULT_GROUP) -> "Keys":
        """The keys of a group of the cluster that coordinates, for use inside `begin`. What a transaction reads and writes in any number of
        groups happens at one moment: it is strictly serializable."""
        from quorate.transactions.client.keys import GroupKeys, Keys

        self._check_declaring(f"the keys of {group!r}")
        resource = GroupKeys(group, lambda: self._group(group))
        self._participants.add_resource(resource)
        return Keys(resource, self._current)

    def _group(self, name: str) -> Client:
        assert self._cluster is not None, "resources are opened once there is a client"
        return self._cluster.group(name)

    @overload
    def action(self, function: Callable[P, Awaitable[T]]) -> Step[P, T]: ...

    @overload
    def action(self, function: Callable[P, T]) -> Step[P, T]: ...

    def action(self, function: Callable[P, Awaitable[T]] | Callable[P, T]) -> Step[P, T]:
        """Declares a saga step: a function whose effect is outside any database. Use it as a decorator, and declare the compensation with
        the result's `cancel`. A synchronous function runs in a worker thread; the step is awaited in either case.

        Raises BadRequest for a generator function, or if the name is already declared."""
        self._check_declaring(f"action {name_of(function)!r}")
        step: Step[P, T] = Step(check_name(name_of(function), "action", 40), function, self._current)
        self._participants.add_action(step)
        return step

    def _check_declaring(self, what: str) -> None:
        if self._log is not None:
            raise BadRequest(f"{what}: declare it before `async with` on the Coordinator, which then offers to finish its branches")

    # Starting and stopping

    async def __aenter__(self) -> "Coordinator":
        if self._log is not None:
            raise BadRequest("this Coordinator is entered already; use it as it is")
        async with AsyncExitStack() as running:
            client = self._cluster = await _open_client(running, self._endpoints, self._data)
            self._log = await self._start(running, client)
            running.callback(self._leave)
            running.push_async_callback(self._participants.stop_services)  # they may use this Coordinator until they end
            await self._participants.start_services()
            self._running = running.pop_all()
        return self

    async def _start(self, running: AsyncExitStack, client: Client) -> CoordinatorLog:
        """Opens the log and the declared resources, and returns once this process offers to finish branches that others have left."""
        log = CoordinatorLog(client, self._make_id)
        await log.open()
        topics = self._messages.topics = Topics(client, log.worker, self._make_id)
        running.push_async_callback(topics.close)
        running.push_async_callback(self._participants.close)
        await self._participants.open_all(log.id)
        running.push_async_callback(log.close)
        worker = Worker(log, self._participants)
        working = asyncio.create_task(worker.run())
        running.push_async_callback(_cancelled, working)
        answering = asyncio.create_task(Answering(topics, self._participants, log.id).run())
        running.push_async_callback(_cancelled, answering)
        try:
            async with asyncio.timeout(CALL_S):
                await worker.is_offering.wait()
        except TimeoutError:
            raise Unavailable(f"no node leads the coordinator, the group {GROUP}; `quorate status` shows which are down") from None
        return log

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if kind is GeneratorExit:
            return  # the event loop has gone without ending this task: nothing can be awaited
        await self._running.aclose()

    def _leave(self) -> None:
        self._log = None

    # Transactions

    def begin(self, *, timeout: float = TIMEOUT_S, phases: Literal[2, 3] = 2) -> Transaction:
        """`async with tx.begin() as deal:` commits at the end of the block, and rolls back if that raises or takes longer than `timeout`
        seconds. With `phases=3` every participant is asked first, without locks.

        Inside another such block it joins that transaction, which ends with the outer block: a failure of the inner one rolls all of it
        back."""
        if phases not in (2, 3):
            raise BadRequest(f"a transaction has 2 or 3 phases, not {phases!r}")
        if not hasattr(timeout, "__float__") or timeout != timeout:  # Only NaN differs from itself.
            raise BadRequest(f"timeout must be a number of seconds, got {timeout!r:.40}")
        return Transaction(self._opened(), self._participants, timeout=timeout, phases=phases)

    def join(self, header: str) -> JoinedTransaction:
        """Take part in a transaction that another process began: `async with tx.join(header) as joined`, and `await joined.vote()` before
        the answer. The middlewares do it for every request that has the header `Quorate-Transaction`."""
        return JoinedTransaction(self._opened(), self._participants, Invitation.parse(header), self._make_id(3))

    async def outcome(self, gid: str, *, timeout: float = CALL_S) -> Outcome:
        """Returns the outcome of a transaction, for example after InDoubt or RollingBack.

        While changes are still being undone it waits up to `timeout` seconds, and then returns ROLLING_BACK."""
        log = self._opened()
        outcome, is_known = await log.outcome(gid, timeout=timeout)
        if not is_known:
            return OUTCOMES[await self._messages.opened().outcome(gid)]
        if outcome is Outcome.UNDECIDED:
            return outcome
        return (await wait_for_verdict(log, self._participants, gid, outcome, finished={}, wait_s=timeout)).outcome

    def _opened(self) -> CoordinatorLog:
        if self._log is None:
            raise BadRequest("enter the Coordinator first: `async with tx:`")
        return self._log

    def _current(self) -> Participation:
        return current_participation(self._opened())

    # Messages

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publish a message; inside `begin`, when that commits. `body` is of texts, numbers, bytes, lists and dictionaries.

        Messages with the same `key` are consumed one after the other. One whose `id` the topic has seen within the last hour is not
        published again."""
        participation = current.get()
        if participation is not None and participation.log is self._opened() and not participation.is_closed:
            await participation.send(topic, body, key=key, id=id)
            return
        self._opened()
        topics = self._messages.opened()
        await topics.write(Send([topics.row(topic, body, key, id)]))

    def messages(self, topic: str, *, group: str, window: int = WINDOW, lease: float = LEASE_S) -> AsyncGenerator[TopicMessage, None]:
        """`async for message in tx.messages("orders", group="billing")`, for ever. Each message goes to one consumer of each group.

        It comes again if it is not `done` within `lease` seconds, or if this process dies. Up to `window` messages are in this process
        before they are done."""
        self._opened()
        return self._messages.opened().messages(topic, group, window=window, lease=lease)

    # HTTP

    @property
    def aiohttp(self) -> Middleware:
        """For services on aiohttp: `web.Application(middlewares=[tx.aiohttp])`. For ASGI applications there is `Join`."""
        return aiohttp_server(self)

    aiohttp_client = staticmethod(aiohttp_client)
    """For calls to other services with aiohttp, 3.12 or later: `ClientSession(middlewares=[tx.aiohttp_client])`."""
    httpx = HTTPX
    """For calls with httpx: `httpx.AsyncClient(event_hooks=tx.httpx)`."""


async def _open_client(running: AsyncExitStack, endpoints: str | Iterable[str] | Client | None, data: str | os.PathLike[str]) -> Client:
    """Returns a client of the cluster, or without `endpoints` of a node that it starts in this process."""
    if isinstance(endpoints, Client):
        return endpoints
    if endpoints is not None:
        return await running.enter_async_context(connect(endpoints))
    from quorate.cluster.embedded import embedded  # The server is imported only by programs that run it.
    from quorate.cluster.storage.errors import DirectoryInUse

    try:
        return await running.enter_async_context(embedded(data))
    except DirectoryInUse as error:
        # The node's advice, another directory, is wrong here: a database accepts only one coordinator.
        raise DirectoryInUse(
            f"{error.details['path']!s} is in use by process {error.details['pid']!s}, and an embedded coordinator serves only "
            "one process. Several worker processes need a cluster: start one with `quorate up`, and pass its endpoints to Coordinator",
            **error.details,
        ) from None


async def _cancelled(task: "asyncio.Task[None]") -> None:
    task.cancel()
    with suppress(asyncio.CancelledError, QuorateError):
        await task
