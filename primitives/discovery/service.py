"""Calls to a service, whichever of its instances answers them.

    billing = Service("billing", on=client, rate="500/s")

    async with httpx.AsyncClient(transport=billing.httpx()) as http:
        invoice = await http.get("http://billing/invoices/7")

    reply = await billing.call(lambda instance: stubs[instance.address].Get(request))

The rules:
- Each attempt goes to an instance that was not tried before, as long as there is one, and is counted by the balancer and by the breaker of
  that instance.
- A call is repeated if it is idempotent, or if it is certain that nothing was sent; and only within the budget.
- When the cluster cannot be reached, the instances that were known last go on to be called.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext
from functools import partial
from random import Random
from typing import TYPE_CHECKING, TypeVar

from quorate.clock import LoopTiming, Timing
from quorate.cluster.client import Client
from quorate.errors import BadRequest
from quorate.primitives.backends.interface import Backend
from quorate.primitives.balancing.balancer import Balancer
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.directory import Directory, Given, directory_of
from quorate.primitives.discovery.records import Record, check_service
from quorate.primitives.errors import BreakerOpen
from quorate.primitives.gossip.gossip import Gossip
from quorate.primitives.ratelimit.limiter import RateLimiter
from quorate.primitives.ratelimit.rate import Rate
from quorate.primitives.resilience.breaker import CircuitBreaker
from quorate.primitives.resilience.bulkhead import Bulkhead
from quorate.primitives.resilience.guard import Guard
from quorate.primitives.resilience.retrying import Retry, RetryBudget
from quorate.primitives.resilience.timeouts import TimeLimit

if TYPE_CHECKING:
    import aiohttp
    import httpx

R = TypeVar("R")

NOTHING_SENT = {
    "aiohttp.client_exceptions.ClientConnectorError",
    "builtins.ConnectionRefusedError",
    "httpx.ConnectError",
    "httpx.ConnectTimeout",
    "httpx.PoolTimeout",
}
"""Exceptions that say that there was no connection. By name, since none of these libraries need be there."""


class ServiceClient:
    """Finds the instances, spreads calls over them, and avoids those that fail.

    `on`: the cluster where they are registered, a gossip, or a list of instances or addresses. `tag`: only instances that have it.
    `rate`, `concurrency`, `timeout`, `attempts`: of calls from this process, as in Guard. `attempt_timeout`: seconds that one instance has.
    `balancer`: one with other settings; its instances are replaced. `breaker`: makes the breaker of an instance from its name."""

    def __init__(
        self,
        name: str,
        *,
        on: Client | Backend | Gossip | Iterable[str | Instance],
        tag: str | None = None,
        rate: str | Rate | RateLimiter | None = None,
        concurrency: int | Bulkhead | None = None,
        timeout: float | None = None,
        attempts: int = 3,
        attempt_timeout: float | None = None,
        balancer: Balancer | None = None,
        breaker: Callable[[str], CircuitBreaker] | None = None,
        clock: Timing | None = None,
        rng: Random | None = None,
    ) -> None:
        if isinstance(on, str):
            raise BadRequest(f"on= is a client, or a list of addresses: [{on!r}]")
        self.name = check_service(name)
        self.balancer = balancer or Balancer(name=name, clock=clock, rng=rng)
        self._directory: Directory = directory_of(on, name) if isinstance(on, Client | Backend | Gossip) else Given(name, on)
        self._version: int | None = None
        """The version of the directory that the balancer knows."""
        self._tag = tag
        self._make_breaker = breaker or partial(CircuitBreaker, clock=clock)
        self._breakers: dict[str, CircuitBreaker] = {}
        self._timing = clock or LoopTiming()
        self._timeout, self._attempt_timeout = timeout, attempt_timeout
        rate = RateLimiter(name, rate=rate, clock=clock) if isinstance(rate, str | Rate | int | float) else rate
        concurrency = Bulkhead(name, concurrency=concurrency) if isinstance(concurrency, int) else concurrency
        budget = RetryBudget()

        def guard(*, idempotent: bool) -> Guard:
            retry = Retry(attempts=attempts, idempotent=idempotent, budget=budget, is_definite=nothing_sent, clock=clock, rng=rng)
            return Guard(name, timeout=timeout, attempts=retry, rate=rate, concurrency=concurrency, clock=clock, rng=rng)

        self._guards = {idempotent: guard(idempotent=idempotent) for idempotent in (True, False)}

    def __repr__(self) -> str:
        return f"<Service {self.name}: {self.balancer!r}>"

    async def instances(self) -> list[Instance]:
        """Those that are registered and healthy."""
        await self._follow()
        return self.balancer.instances

    async def watch(self) -> AsyncIterator[list[Instance]]:
        """The same, and again after each change."""
        last = None
        async for _ in self._directory.watch():
            if (instances := await self.instances()) != last:
                yield instances
                last = instances

    async def call(self, function: Callable[[Instance], Awaitable[R]], *, idempotent: bool = False, key: str | None = None) -> R:
        """What the function returns for an instance. An exception means that the instance has failed.

        `idempotent`: it may be done twice, so it is repeated whatever has gone wrong. `key`: see Balancer."""
        return await self.call_held(lambda instance, _: function(instance), idempotent=idempotent, key=key)

    async def call_held(
        self, function: Callable[[Instance, ExitStack], Awaitable[R]], *, idempotent: bool = False, key: str | None = None
    ) -> R:
        """The same, for functions that return before the call has ended: it counts as being in flight until the stack is closed, which the
        function may take over with `pop_all`."""
        await self._follow()
        tried = set[str]()

        async def attempt() -> R:
            with ExitStack() as held:
                instance = self._enter(held, key, tried)
                tried.add(instance.address)
                async with self._time_limit(instance):
                    return await function(instance, held)

        return await self._guards[idempotent](attempt)()

    def httpx(self, transport: "httpx.AsyncBaseTransport | None" = None) -> "httpx.AsyncBaseTransport":
        """For `httpx.AsyncClient(transport=...)`: URLs whose host is the name of the service go to one of its instances.

        `transport`: what reaches them, if it is to have other settings than httpx's own."""
        from quorate.primitives.discovery.httpx_transport import ServiceTransport

        return ServiceTransport(self.name, self.call_held, transport)

    def aiohttp(self) -> "aiohttp.TCPConnector":
        """For `aiohttp.ClientSession(connector=...)`: URLs whose host is the name of the service go to one of its instances."""
        from quorate.primitives.discovery.aiohttp_connector import ServiceConnector

        return ServiceConnector(self.name, self.call_held, self._timing, self._timeout, self._attempt_timeout)

    async def _follow(self) -> None:
        """Brings the balancer up to date with the directory."""
        await self._directory.ready()
        known, self._version = self._version, self._directory.version
        if known == self._version:
            return
        changes = None if known is None else self._directory.changes_since(known)
        if changes is None:
            found = {each.instance.address: each.instance for each in self._directory.services.get(self.name, ()) if self._accepts(each)}
            self.balancer.replace(found.values())
            self._breakers = {address: breaker for address, breaker in self._breakers.items() if address in found}
            return
        for address, record in changes.items():
            if record is not None and self._accepts(record):
                self.balancer.add(record.instance)
            else:
                self.balancer.remove(address)
                self._breakers.pop(address, None)

    def _accepts(self, record: Record) -> bool:
        return record.is_healthy and (self._tag is None or self._tag in record.instance.tags)

    def _enter(self, held: ExitStack, key: str | None, tried: set[str]) -> Instance:
        """An instance whose breaker lets the call through. BreakerOpen if there is none."""
        closed = set[str]()
        while True:
            try:
                with ExitStack() as entering:
                    instance = entering.enter_context(self.balancer.pick(key, avoid=tried | closed))
                    breaker = self._breakers.get(instance.address)
                    if breaker is None:
                        breaker = self._breakers[instance.address] = self._make_breaker(f"{self.name}/{instance.address}")
                    entering.enter_context(breaker.call())
                    held.push(entering.pop_all())
                    return instance
            except BreakerOpen:
                if instance.address not in closed:
                    closed.add(instance.address)
                elif tried:
                    tried = set()  # one that has failed before is better than none
                else:
                    raise

    def _time_limit(self, instance: Instance) -> AbstractAsyncContextManager[None]:
        seconds = self._attempt_timeout
        return nullcontext() if seconds is None else TimeLimit(f"{self.name} at {instance}", seconds, self._timing)._block()


def nothing_sent(error: Exception) -> bool:
    """Whether it is certain. Errors may say so themselves, as those of quorate do, with an attribute `definite`."""
    definite = getattr(error, "definite", None)
    if definite is not None:
        return bool(definite)
    return any(f"{kind.__module__}.{kind.__qualname__}" in NOTHING_SENT for kind in type(error).__mro__)
