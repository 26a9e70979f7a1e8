"""Detects addresses that would prevent a node from starting or from ever reaching a member.

The checks only inspect the text. They neither resolve names nor open connections, so they give the same result on every machine.
"""

import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from quorate.cluster.config.settings import MemberConfig, NodeConfig, checked_dialable
from quorate.cluster.security.exposure import is_loopback
from quorate.cluster.wire.tcp import join_address, split_address
from quorate.inputs import addresses

BROADCAST = IPv4Address("255.255.255.255")


def listener_problems(listeners: Mapping[str, str]) -> Iterator[str]:
    """Yields a message for each address that a process cannot listen on. `listeners` maps setting names to addresses."""
    by_port: dict[int, list[str]] = {}
    for name, address in listeners.items():
        if problem := address_problem(address, listening=True):
            yield f"{name}: {problem}"
        elif port := split_address(address)[1]:
            if other := next((other for other in by_port.get(port, ()) if _overlap(listeners[other], address)), None):
                yield f"{name}: {address} is already used by {other} = {listeners[other]}; choose another port"
            by_port.setdefault(port, []).append(name)


def destination_problems(destinations: Mapping[str, str]) -> Iterator[str]:
    """Yields a message for each address that is unusable as a destination or appears twice.

    `destinations` maps setting names to addresses.
    """
    names: dict[tuple[object, int], str] = {}
    for name, address in destinations.items():
        if problem := address_problem(address):
            yield f"{name}: {problem}"
        elif (other := names.setdefault((_host(address), split_address(address)[1]), name)) != name:
            yield f"{name}: {address} is also the address of {other}; the two addresses must differ"


def address_problem(address: str, *, listening: bool = False) -> str:
    """Returns a message that explains why the address is invalid, or an empty string if the address is valid.

    The address is checked as a listen address if `listening` is True, and as a destination otherwise.
    """
    try:
        is_bare_ipv6 = "[" not in address and address.rpartition(":")[2].isdecimal() and isinstance(_host(address), IPv6Address)
        addresses.address(join_address(*split_address(address)) if is_bare_ipv6 else address, listening=listening)
        if not listening:
            checked_dialable(address)
    except ValueError as error:
        return str(error)
    host, written = _host(address), split_address(address)[0]
    if isinstance(host, IPv4Address) and written != str(host) and not (host.is_loopback or host.is_unspecified):
        return f"{written} is interpreted as {host}; write an IPv4 address as four numbers without leading zeros"
    if isinstance(host, IPv6Address) and host.is_link_local and not host.scope_id:
        return f"{written} is a link-local address and must include an interface, as in [{written}%eth0]"
    if isinstance(host, IPv6Address) and host.ipv4_mapped and listening:
        return f"{written} is an IPv4 address in IPv6 notation; write {host.ipv4_mapped}"
    if not isinstance(host, str) and (host.is_multicast or host == BROADCAST):
        return f"{address} is a multicast or broadcast address; use the address of a single machine"
    return ""


def listeners_of(config: NodeConfig) -> dict[str, str]:
    """Returns the addresses that a node listens on, keyed by setting name."""
    http = {"http.listen": config.http.listen} if config.http.enabled else {}
    return {"peer.listen": config.peer.listen, "client.listen": config.client.listen, **http}


def addresses_of(members: Mapping[str, MemberConfig]) -> dict[str, str]:
    """Returns the addresses of the members, keyed by setting name."""
    return {f"members.{name}.{port}": getattr(member, port) for name, member in members.items() for port in ("peer", "client")}


def reachability_problems(config: NodeConfig) -> Iterator[str]:
    """Yields a message for each setting that would prevent this node from reaching a member, or from being reached."""
    destinations = addresses_of(config.members)
    for port, listener, advertised in (("peer", config.peer, config.peer_address), ("client", config.client, config.client_address)):
        listed = destinations.get(f"members.{config.node}.{port}")
        if listed is None:
            if listener.advertise or not address_problem(advertised, listening=True):
                destinations[f"{port}.{'advertise' if listener.advertise else 'listen'}"] = advertised
        elif listed != advertised:
            yield f"members.{config.node}.{port} is {listed}, but {config.node} advertises {advertised}; the two addresses must match"
        if listed in (None, advertised) and is_loopback(listener.listen) and not is_loopback(advertised):
            yield f"{port}.listen = {listener.listen} is reachable only from this machine, but the advertised address is {advertised}"
    if list(config.members) == [config.node]:  # The only member of a cluster has no peers that dial it, so it can use port 0.
        destinations = {name: address for name, address in destinations.items() if split_address(address)[1]}
    yield from destination_problems(destinations)
    http = listeners_of(config).get("http.listen")
    for name, address in destinations.items():
        if address == http and address not in (config.peer.listen, config.client.listen):
            yield f"{name}: {address} is this node's http.listen, which serves neither peers nor clients"
    own = {config.peer_address: "this node's own peer address", config.client_address: "this node's own client address"}
    for name, address in config.routes.items():
        if name != config.node and (problem := address_problem(address) or (address in own and f"{address} is {own[address]}")):
            yield f"routes.{name}: {problem}"
    if config.discover.server and (problem := address_problem(config.discover.server)):
        yield f"discover.server: {problem}"
    if config.discover.dns and not addresses.is_host(config.discover.dns):
        yield f"discover.dns: {config.discover.dns!r:.80} is not a DNS name; omit the scheme and the port"
    others = [member.peer for name, member in config.members.items() if name != config.node]
    if is_loopback(config.peer_address) and not all(map(is_loopback, others)):
        yield f"the other members are on other machines and cannot reach {config.node} at {config.peer_address}; set peer.advertise"


def _host(address: str) -> IPv4Address | IPv6Address | str:
    """Returns the host in a canonical form."""
    host = split_address(address)[0].lower().rstrip(".")
    with suppress(OSError, ValueError):  # Like the resolver, this reads "127.1" as 127.0.0.1, and "010" as an octal number.
        return IPv4Address(socket.inet_aton("127.0.0.1" if host == "localhost" else host))
    try:
        return ip_address(host)
    except ValueError:
        return host


def _overlap(first: str, second: str) -> bool:
    """Returns True if two listen addresses with the same port conflict.

    A wildcard address conflicts with every address of the same IP version, and with every host name.
    """
    hosts = _host(first), _host(second)
    wildcards = [host for host in hosts if not isinstance(host, str) and host.is_unspecified]
    return hosts[0] == hosts[1] or any(all(isinstance(host, str | type(wildcard)) for host in hosts) for wildcard in wildcards)
