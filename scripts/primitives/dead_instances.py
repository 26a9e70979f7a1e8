"""Measures how long a dead instance keeps receiving calls, from callers that cache DNS responses and from a ServiceClient.

Several services with two instances each are resolved continuously. The process that hosts the second instance of each service is killed
with SIGKILL, and its lease expires up to ten seconds later. The DNS callers use dnspython's caching resolver, which starts at a different
time for each service. The script takes about a minute.

    python scripts/primitives/dead_instances.py [TRIALS]
"""

import asyncio
import sys
from contextlib import AsyncExitStack
from statistics import median
from time import perf_counter

from dns.asyncresolver import Resolver
from dns.resolver import Cache

from quorate import Client, DnsServer, Instance, Registration, ServiceClient, connect
from quorate.testkit.demo import temporary_cluster, until

TTLS_S = (0, 5, 30)
LIVING, DYING = "127.0.0.1", "127.0.0.2"
CALL_INTERVAL_S = 0.1

SERVE = f"""
import asyncio, sys
from contextlib import AsyncExitStack
from quorate import Registration, connect

async def main():
    async with connect(sys.argv[1]) as client, AsyncExitStack() as entered:
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "{DYING}", int(sys.argv[2]))
        for name in sys.argv[3:]:
            await entered.enter_async_context(Registration(name, address=f"{DYING}:{{sys.argv[2]}}", on=client))
        print("there", flush=True)
        await asyncio.sleep(600)

asyncio.run(main())
"""


class CallerStats:
    """The statistics of one caller, including the time at which the caller last received the address of the killed instance."""

    def __init__(self) -> None:
        self.last = 0.0
        self.resolved: set[str] = set()
        self.failed_count = self.call_count = 0
        self.refused: list[float] = []

    def record_target(self, host: str) -> None:
        if host == DYING:
            self.last = perf_counter()


async def query_dns(server: DnsServer, name: str, delay_s: float, measured: CallerStats) -> None:
    await asyncio.sleep(delay_s)
    resolver = Resolver(configure=False)
    resolver.nameservers, port = [server.address.split(":")[0]], server.address.split(":")[1]
    resolver.port = int(port)
    resolver.cache = Cache()
    while True:
        measured.resolved = {record.to_text() for record in await resolver.resolve(f"{name}.internal", "A")}
        for host in measured.resolved:
            measured.record_target(host)
        await asyncio.sleep(CALL_INTERVAL_S)


async def call_service(client: Client, name: str, measured: CallerStats) -> None:
    service = ServiceClient(name, on=client)

    async def reach(instance: Instance) -> None:
        host, port = instance.address.split(":")
        measured.record_target(host)
        try:
            _, writer = await asyncio.open_connection(host, int(port))
        except OSError:
            measured.refused.append(perf_counter())
            raise
        writer.close()

    while True:
        measured.call_count += 1
        try:
            await service.call(reach)
        except OSError:
            measured.failed_count += 1
        await asyncio.sleep(CALL_INTERVAL_S)


async def measure(endpoints: str, trials: int) -> None:
    names = {f"ttl{ttl}-{trial}": ttl for ttl in TTLS_S for trial in range(trials)}
    by_dns, by_service = {name: CallerStats() for name in names}, CallerStats()
    async with AsyncExitStack() as entered:
        client = await entered.enter_async_context(connect(endpoints))
        living = await asyncio.start_server(lambda reader, writer: writer.close(), LIVING, 0)
        port = living.sockets[0].getsockname()[1]
        for name in names:
            await entered.enter_async_context(Registration(name, address=f"{LIVING}:{port}", on=client))
        server = await entered.enter_async_context(DnsServer("internal", listen="127.0.0.1:0", on=client, ttls=names))
        words = [sys.executable, "-c", SERVE, endpoints, str(port), *names]
        dying = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
        assert dying.stdout is not None
        await dying.stdout.readline()
        callers = [asyncio.create_task(call_service(client, "ttl0-0", by_service))]
        for place, (name, ttl) in enumerate(names.items()):
            callers.append(asyncio.create_task(query_dns(server, name, (place % trials) / trials * ttl, by_dns[name])))
        await asyncio.sleep(max(TTLS_S))  # This spreads the ages of the cached records evenly.
        await until(lambda: all(DYING in each.resolved for each in by_dns.values()), "every caller to resolve both instances")
        killed = perf_counter()
        dying.kill()
        await until(lambda: all(DYING not in each.resolved for each in by_dns.values()), "every cache to drop the dead instance")
        for task in callers:
            task.cancel()
        await asyncio.gather(*callers, return_exceptions=True)
    print(f"{'DNS cache TTL':<24}{'median':>9}{'longest':>9}  time until no caller is sent to the dead instance")
    for ttl in TTLS_S:
        found = [measured.last - killed for name, measured in by_dns.items() if names[name] == ttl]
        print(f"{f'{ttl} s':<24}{median(found):>7.1f} s{max(found):>7.1f} s")
    tried = len(by_service.refused)
    last = max(0.0, by_service.last - killed)
    print(
        f"ServiceClient: {by_service.call_count} calls, {by_service.failed_count} failed; {tried} attempts went to the dead "
        f"instance, the last after {last:.1f} s"
    )


if __name__ == "__main__":
    with temporary_cluster() as cluster:
        asyncio.run(measure(cluster.endpoints, int(sys.argv[1]) if len(sys.argv) > 1 else 10))
