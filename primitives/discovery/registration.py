"""An instance of a service tells that it is there.

    async with Registration("billing", address="10.0.0.7:8080", tags=["v2"], on=client):
        await server.serve()

The rules:
- It is one key on a lease of this process, so it is gone when the process is.
- When the lease was lost, because the cluster could not be reached, it is registered again.
- With a check, nobody is sent to the instance before the first check has succeeded, nor while checks fail.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from inspect import isawaitable
from types import TracebackType

from quorate.clock import sleep, to_ms
from quorate.cluster.client import Client
from quorate.cluster.client.scheduling import backoff_ms
from quorate.cluster.kv_api import commands
from quorate.cluster.wire.request_limits import check_size
from quorate.errors import BadRequest, LeaseNotFound, QuorateError, Uncertain
from quorate.logs import program_logger
from quorate.primitives.backends.interface import Backend
from quorate.primitives.backends.keys.backend import key_place
from quorate.primitives.backends.keys.sessions import Joined, Session
from quorate.primitives.backends.waiter import this_process
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.records import SERVICES, Record, check_address, check_service
from quorate.primitives.hashing.nodes import check_weight

FAILURES_MAX = 2
"""So many checks in a row have to fail until it is taken out: one may have met a pause."""
UNHEALTHY_MS = 1_000
"""One that does not work, or has just begun, is asked every second, so that it gets calls soon after it does."""
REMOVAL_S_MAX = 1.0
"""Of real time in which the key is removed. If the cluster cannot be reached, it goes with the lease."""
ANSWER_S_MAX = 3.0
"""A health check that takes longer than this has failed."""


class Registration:
    """While its block runs, the instance can be found.

    `address`: where callers reach it. `weight`: the share of calls that it gets, beside 1 of others. `zone`: where it runs.
    `check`: a URL that answers with 2xx, or a function that neither raises an exception nor returns False, while the instance works;
    it is asked every `check_every` seconds. `ttl`: so many seconds it is still found after its process was killed."""

    def __init__(
        self,
        name: str,
        *,
        address: str,
        on: Client | Backend,
        tags: Sequence[str] = (),
        zone: str = "",
        weight: float = 1,
        check: str | Callable[[], object] | None = None,
        check_every: float = 5,
        ttl: float = 10,
    ) -> None:
        if isinstance(tags, str):
            raise BadRequest(f"tags are a list, not one text: [{tags!r}]")
        check_size((name, address, zone, tags), "a registration")
        check_weight(address, weight)
        self.name = check_service(name)
        self.instance = Instance(check_address(address), weight, zone, tuple(tags))
        self.is_healthy = check is None
        """As it is told to others."""
        self._check = None if check is None else check_of(check)
        self._check_every_ms = to_ms(check_every)
        self._ttl = ttl
        self._place = key_place(on)
        self._store = self._place.store
        self._key = b""
        """Empty outside the block. Each entry draws a new one, so that forked workers do not share a key."""
        self._session: Session | None = None
        self._writing: Joined | None = None
        """What has its key in it."""
        self._is_outdated = asyncio.Event()
        """What the cluster knows of it has to be written again."""
        self._tasks: list[asyncio.Task[None]] = []

    def __repr__(self) -> str:
        return f"<Registration {self.name} at {self.instance}{'' if self.is_healthy else ', unhealthy'} on {self._place!r}>"

    async def __aenter__(self) -> "Registration":
        """Registers the instance. Raises Unavailable if the cluster cannot be reached, and BadRequest if the block is already running."""
        if self._key:
            raise BadRequest("a Registration is entered once at a time: leave its block first, or make another one")
        self._key = SERVICES + f"{self.name}\0{self._store.rng.getrandbits(64):016x}".encode()
        self._is_outdated = asyncio.Event()
        self.is_healthy = self._check is None
        try:
            await self._write()
        except BaseException:
            await self._remove()
            raise
        self._tasks.append(self._store.background.start(self._keep()))
        if self._check is not None:
            self._tasks.append(self._store.background.start(self._keep_checking(self._check)))
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        while self._tasks:
            self._tasks.pop().cancel()
        await self._remove()

    def cut_off(self) -> None:
        """Its lease is lost, and its key with it."""
        self._is_outdated.set()

    async def _write(self) -> None:
        """Until it is certain that it is written."""
        record = Record(self.name, self.instance, self.is_healthy, this_process()).encode()
        while True:
            session = await self._place.sessions.get(self._ttl)
            if self._session is not None:
                self._session.dependents.pop(self, None)
            self._session = session
            session.dependents[self] = None
            try:
                answer, self._writing = session.join(self._key, (commands.put(self._key, record, lease=session.lease.id),))
                await answer
                return
            except LeaseNotFound:
                session.forget()
            except Uncertain:
                continue

    async def _keep(self) -> None:
        failed_count = 0
        while True:
            await self._is_outdated.wait()
            self._is_outdated.clear()
            try:
                await self._write()
                failed_count = 0
            except QuorateError as error:
                if not failed_count:
                    program_logger().warning("not registered", service=self.name, address=self.instance.address, reason=str(error))
                self._is_outdated.set()
                await sleep(self._store.timing, backoff_ms(failed_count, self._store.rng))
                failed_count += 1

    async def _keep_checking(self, check: Callable[[], Awaitable[bool]]) -> None:
        failed_count = 0
        while True:
            failed_count = 0 if await check() else failed_count + 1
            is_healthy = failed_count < (FAILURES_MAX if self.is_healthy else 1)
            if is_healthy != self.is_healthy:
                self.is_healthy = is_healthy
                log = program_logger().info if is_healthy else program_logger().warning
                log("instance is " + ("healthy" if is_healthy else "unhealthy"), service=self.name, address=self.instance.address)
                self._is_outdated.set()
            await sleep(self._store.timing, self._check_every_ms if is_healthy else min(self._check_every_ms, UNHEALTHY_MS))

    async def _remove(self) -> None:
        """Whatever has become of the request that wrote it."""
        key, session, writing = self._key, self._session, self._writing
        self._key, self._session, self._writing = b"", None, None
        if session is None or writing is None:
            return
        session.dependents.pop(self, None)
        removing = session.write_later([], [commands.delete(key)], after=writing)
        with suppress(TimeoutError):
            async with asyncio.timeout(REMOVAL_S_MAX):
                await asyncio.shield(removing)


def check_of(check: str | Callable[[], object]) -> Callable[[], Awaitable[bool]]:
    """Returns the health check for a URL, or for a function that reports a failure by raising an exception or returning False."""
    if isinstance(check, str):
        if not check.startswith(("http://", "https://")):
            raise BadRequest(f"a check is a URL that begins with http:// or https://, or an `async def`, not {check!r}")
        url = check

        async def ask() -> object:
            import aiohttp

            async with aiohttp.ClientSession() as session, session.get(url, allow_redirects=False) as response:
                return 200 <= response.status < 300

        check = ask

    async def succeeds() -> bool:
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                answer = check()
                return (await answer if isawaitable(answer) else answer) is not False
        except Exception as error:
            program_logger().debug("health check failed", reason=repr(error))
            return False

    return succeeds
