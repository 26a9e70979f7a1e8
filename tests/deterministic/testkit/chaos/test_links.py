"""Link faults that are interrupted while the proxy starts them."""

import asyncio
from collections.abc import Mapping

import pytest

from quorate.errors import BadRequest, Unavailable
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.kinds import Isolate
from quorate.testkit.chaos.faults.links import Document, LinkInjector, LinkView, ProxyClient


class SlowProxy(ProxyClient):
    """A proxy whose leader lookup before a fault blocks until the test releases it."""

    def __init__(self) -> None:
        super().__init__("127.0.0.1:1")
        self.asking, self.reported = asyncio.Event(), asyncio.Event()
        self.living: set[str] = set()
        self.is_gone = False

    async def links(self) -> dict[str, LinkView]:
        if self.is_gone:
            raise Unavailable("the fault proxy does not answer")
        return {}

    async def put(self, id: str, fault: Mapping[str, object], *, ttl_s: float, seed: int) -> Document:
        self.asking.set()
        await self.reported.wait()
        self.living.add(id)
        return {"links": {}}

    async def heal(self, id: str | None = None, *, verify: bool = True) -> Document:
        if id not in self.living:
            raise BadRequest(f"no transaction {id!r}")
        self.living.remove(id)
        return {}


@pytest.fixture
def injection() -> Injection:
    return Injection("isolate-1", Isolate("leader"), 0, 60, (), 0)


async def test_a_fault_interrupted_while_starting_is_reverted_and_does_not_start_later(injection: Injection) -> None:
    """1. The proxy looks up the leader. 2. Ctrl-C. 3. The lookup ends, and the fault starts. 4. It must be ended, not left for 60 s."""
    proxy = SlowProxy()
    injector = LinkInjector(proxy)
    beginning = asyncio.create_task(injector.begin(injection))
    await proxy.asking.wait()
    beginning.cancel()
    await asyncio.sleep(0)
    proxy.reported.set()
    with pytest.raises(asyncio.CancelledError):
        await beginning
    assert {"isolate-1"} == proxy.living
    await injector.end(injection)

    assert set() == proxy.living


async def test_a_fault_that_never_reached_the_proxy_needs_no_healing(injection: Injection) -> None:
    proxy = SlowProxy()
    injector = LinkInjector(proxy)
    proxy.is_gone = True
    with pytest.raises(Unavailable):
        await injector.begin(injection)

    await injector.end(injection)
