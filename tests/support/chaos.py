"""Helpers for tests of live faults: they write during a fault, and wait until it has had an effect or has ended."""

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.injector import FaultInjector
from quorate.testkit.chaos.faults.kinds import LinkFault
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.waiting import PATIENCE_S, until


async def write(cluster: LocalCluster, count: int = 20, *, without: str = "") -> None:
    endpoints = ",".join(cluster.client_address(name) for name in cluster.names if name != without)
    async with connect(endpoints, timeout=PATIENCE_S) as client:
        for number in range(count):
            await client.put(f"key-{number % 5}", str(number))


async def while_it_lasts(cluster: LocalCluster, injector: FaultInjector, text: str, *, seed: int = 0) -> Injection:
    """Starts a fault, writes until it has had an effect, and ends it."""
    before = (await injector.status()).links  # A heartbeat can use up a fault with `--first` as soon as it has begun.
    injection = await injector.begin(parse(text), ttl_s=60, seed=seed)
    await until_touched(cluster, injector, injection, before)
    return await injector.end(injection)


async def quiet(injector: FaultInjector) -> None:
    """Waits until no link, disk or clock fault is active."""

    async def is_quiet() -> bool:
        view = await injector.status()
        return not view.transactions and all(node.devices is not None and node.devices.is_healthy for node in view.nodes.values())

    await until(is_quiet, "all faults have ended")


async def until_touched(cluster: LocalCluster, injector: FaultInjector, injection: Injection, before=None) -> None:
    assert isinstance(injection.fault, LinkFault)
    before = before or (await injector.status()).links

    async def write_and_look() -> bool:
        await write(cluster, 1)
        now = (await injector.status()).links
        return any(now[link].counts[name] > before[link].counts[name] for link in injection.links for name in injection.fault.counters)

    await until(write_and_look, f"`{injection.text}` touches a frame")
