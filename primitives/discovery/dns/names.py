"""Resolves the names in a domain to DNS records.

For example, the domain "internal" has these names:

    billing.internal            The A, AAAA, SRV and TXT records of the service "billing".
    v2.billing.internal         The same records, limited to the instances with the tag "v2".
    _billing._tcp.internal      The service's SRV records, in the notation of RFC 2782.
    n1.node.internal            The address of the cluster node "n1".
    10-0-0-7.node.internal      The address of an instance's host. SRV records use such names as targets.
    internal                    The domain's SOA and NS records.
    ns.internal                 The address of this DNS server.

An unhealthy instance never appears in an answer. A name that exists but has no record of the queried type gets an empty answer rather than
NXDOMAIN.
"""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

import dns.rdata
import dns.rdtypes.ANY.TXT
from dns.exception import DNSException
from dns.name import Name, from_text
from dns.rdata import Rdata
from dns.rdataclass import IN
from dns.rdatatype import AAAA, NS, SOA, SRV, TXT, A, RdataType

from quorate.cluster.wire.tcp import split_address
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.discovery.directory import Services

NEGATIVE_TTL_S = 1
"""The TTL of negative answers. It is short so that a newly started service is found soon."""
SRV_WEIGHT = 100
"""The SRV weight of an instance of weight 1. SRV weights are integers."""
SRV_WEIGHT_MAX = 65_535
TXT_BYTES_MAX = 255
"""The maximum length of one string in a TXT record."""

Records = Mapping[RdataType, Sequence[Rdata]]


class Domain:
    """A snapshot of one domain. Records are built when they are first queried."""

    def __init__(self, origin: Name, services: Services, nodes: Mapping[str, str], *, server: str, serial: int) -> None:
        """Creates a snapshot. `nodes` maps each cluster node's name to its host, and `server` is the IP address of the DNS server."""
        self.services, self.nodes = services, nodes
        self._origin, self._server, self._serial = origin, server, serial
        healthy = (record.instance for records in services.values() for record in records if record.is_healthy)
        hosts = {label_of(host): host for host in set(map(host_of, healthy))} | dict(nodes)
        self._hosts = {label: host for label, host in hosts.items() if label}
        self._found: dict[tuple[str, str], Records] = {}
        """The cached records, keyed by service and tag. Only existing names are cached, so the number of tags bounds the cache's size."""

    def find(self, name: Name) -> Records | None:
        """Returns the records of a name in this domain, or None if the name does not exist."""
        labels = [label.decode("ascii", "backslashreplace").lower() for label in name.relativize(self._origin).labels]
        match labels:
            case []:
                return {SOA: [self.soa()], NS: [data(NS, self._name("ns"))]}
            case ["ns"]:
                return addresses([self._server])
            case ["node"] | ["_tcp"]:
                return {}  # The name has no records, but names exist below it.
            case [*parts, "node"]:
                node = ".".join(parts)
                return addresses([self._hosts[node]]) if node in self._hosts else None
            case [service, "_tcp"] if service.startswith("_"):
                found = self._service(service[1:], "")
                return found and {SRV: found[SRV]}
            case [*tag, service]:
                return self._service(service, ".".join(tag))
        return None

    def soa(self) -> Rdata:
        return data(SOA, self._name("ns"), self._name("hostmaster"), self._serial & 0xFFFFFFFF, 60, 60, 3600, NEGATIVE_TTL_S)

    def _name(self, relative: str) -> Name:
        return from_text(relative, self._origin)

    def _service(self, service: str, tag: str) -> Records | None:
        found = self._found.get((service, tag))
        if found is not None:
            return found
        known = [record for record in self.services.get(service, ()) if not tag or tag in map(str.lower, record.instance.tags)]
        if not known:
            return None
        instances = [record.instance for record in known if record.is_healthy]
        found = self._found[service, tag] = {
            **addresses(map(host_of, instances)),
            SRV: [record for instance in instances if (record := self._srv(instance)) is not None],
            TXT: [dns.rdtypes.ANY.TXT.TXT(IN, TXT, txt_strings(txt_of(instance))) for instance in instances],
        }
        return found

    def _srv(self, instance: Instance) -> Rdata | None:
        """Returns the SRV record of an instance, or None if its host is not a valid DNS name."""
        host, port = split_address(instance.address)
        label = label_of(host)
        try:
            target = self._name(f"{label}.node") if label else from_text(host)
        except DNSException:
            return None
        return data(SRV, 0, min(max(1, round(instance.weight * SRV_WEIGHT)), SRV_WEIGHT_MAX), port, target)


def data(kind: RdataType, *parts: object) -> Rdata:
    """Builds a record from its fields in zone file notation."""
    return dns.rdata.from_text(IN, kind, " ".join(map(str, parts)))


def addresses(hosts: Iterable[str]) -> dict[RdataType, Sequence[Rdata]]:
    """Returns the A and AAAA records of the hosts, without duplicates. Hosts that are not IP addresses are skipped."""
    found = [ip for host in dict.fromkeys(hosts) if (ip := ip_of(host)) is not None]
    return {
        A: [data(A, ip) for ip in found if ip.version == 4],
        AAAA: [data(AAAA, ip) for ip in found if ip.version == 6],
    }


def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """Parses an IP address, or returns None. A zone index, as in fe80::1%eth0, is dropped because DNS cannot represent it."""
    try:
        return ip_address(host.partition("%")[0])
    except ValueError:
        return None


def label_of(host: str) -> str:
    """Returns an IP address as a DNS label, or an empty string if the host is not an IP address."""
    ip = ip_of(host)
    return "" if ip is None else ip.exploded.replace(".", "-").replace(":", "-")


def host_of(instance: Instance) -> str:
    return split_address(instance.address)[0]


def txt_of(instance: Instance) -> str:
    parts = [instance.address, f"weight={instance.weight:g}"]
    parts += [f"zone={instance.zone}"] if instance.zone else []
    return " ".join([*parts, *(f"tag={tag}" for tag in instance.tags)])


def txt_strings(text: str) -> list[bytes]:
    data = text.encode()
    return [data[begin : begin + TXT_BYTES_MAX] for begin in range(0, len(data), TXT_BYTES_MAX)]
