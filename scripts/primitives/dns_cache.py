"""Shows service discovery through DNS, and that DNS is only eventually consistent: a cache serves a record until its TTL expires.

Two instances register in a private cluster, and a DnsServer answers real queries for them. The instances' addresses are never contacted.
"""

from dns.asyncresolver import Resolver
from dns.resolver import Cache

from quorate import DnsServer, Registration, connect
from quorate.testkit import demo

NAME = "billing.internal"
STAYING, LEAVING = "192.0.2.1", "192.0.2.2"
TTL_S = 5


async def show(server: DnsServer, leaving: Registration) -> None:
    host, port = server.address.split(":")
    direct, caching = Resolver(configure=False), Resolver(configure=False)
    caching.cache = Cache()
    for resolver in direct, caching:
        resolver.nameservers, resolver.port = [host], int(port)

    async def resolve(resolver: Resolver) -> list[str]:
        return sorted(record.to_text() for record in await resolver.resolve(NAME, "A"))

    async def row(event: str, resolver: Resolver, *expected: str) -> tuple[str, str, str]:
        """Waits until `resolver` has noticed the event, and returns the answers of both resolvers."""

        async def has_noticed() -> bool:
            return await resolve(resolver) == list(expected)

        await demo.until(has_noticed, f"{NAME} to resolve to {', '.join(expected)}")
        return event, ", ".join(await resolve(direct)), ", ".join(await resolve(caching))

    print(f"The A records of {NAME}, which have a TTL of {TTL_S} s:\n", flush=True)
    rows = [("EVENT", "FROM THE SERVER", "FROM A CACHING RESOLVER")]
    async with leaving:
        rows.append(await row("two instances register", direct, STAYING, LEAVING))
    rows.append(await row("one instance leaves", direct, STAYING))
    rows.append(await row("the TTL expires", caching, STAYING))
    demo.table(*rows)
    (_, fresh, stale), (_, _, expired) = rows[-2:]
    demo.conclude(
        demo.Finding(
            "DNS is only eventually consistent: a cache keeps returning an instance that has left, until the TTL expires.",
            f"after {LEAVING} left, the server returned {fresh}; the cache returned {stale}, and later {expired}",
            LEAVING in stale and LEAVING not in fresh + expired,
        )
    )


async def main() -> None:
    with demo.temporary_cluster() as cluster:
        async with (
            connect(cluster.endpoints) as client,
            Registration("billing", address=f"{STAYING}:80", on=client),
            DnsServer("internal", listen="127.0.0.1:0", on=client, ttl=TTL_S) as server,
        ):
            await show(server, Registration("billing", address=f"{LEAVING}:80", on=client))


if __name__ == "__main__":
    demo.argument_parser(__doc__).parse_args()
    demo.run(main())
