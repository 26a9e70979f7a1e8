"""Describes the active faults in words, for `quorate status` and the dashboard.

The node queries the fault proxy only when it is queried itself. A proxy that does not respond is reported as a problem, and never as an
absence of faults.
"""

import asyncio
import json
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

from quorate.clock import NS_PER_MS, SkewedClock
from quorate.cluster.client.faults import CUT, IMPAIRED, LINK, PROXY_TIMEOUT_S, ActiveFault, FaultPeriod, LinkFault, NodeFaultReport
from quorate.cluster.wire.tcp import connect_socket, resolve, split_address
from quorate.testkit.node_faults.faulty_files import Faults
from quorate.units import format_duration, format_number, format_size

Document = Mapping[str, Any]
"""A JSON object from the proxy's control API."""

RESPONSE_BYTES_MAX = 8 << 20
"""The limit for a response from the proxy. It leaves room for the maximum number of faults on every link."""
PPM_PER_PERCENT = 10_000
LINKS_LISTED_MAX = 3
"""The number of links above which a partition is described by its sides."""
CLIENT = "client"
FLAGS = {"cut": "cut", "refuse": "refuse connections", "black_hole": "black hole", "half_open": "half-open connections"}
SHARES = {"drop_ppm": "drop", "duplicate_ppm": "duplicate", "corrupt_ppm": "corrupt", "tear_ppm": "tear"}
VERBS = FLAGS | SHARES | {"reorder_ppm": "reorder", "jitter_ns": "jitter", "delay_ns": "delay", "bytes_per_s": "bandwidth"}


async def query_proxy(address: str) -> NodeFaultReport:
    """Returns the link faults of the proxy with the given control address, or the reason why they are unknown."""
    try:
        async with asyncio.timeout(PROXY_TIMEOUT_S):
            transactions, links = await _get(address, "/faults"), (await _get(address, "/links"))["links"]
            history = await _get(address, "/faults/history")
        return NodeFaultReport(
            active=tuple(link_faults(transactions, links)),
            checked=(LINK,),
            links=tuple(_faulty_links(transactions, links)),
            periods=tuple(_periods(history, links)),
        )
    except OSError:
        reason = f"the fault proxy at {address} is not responding"
    except ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError:
        reason = f"the server at {address} is not the control API of a fault proxy; check the setting faults.proxy"
    return NodeFaultReport(problems=(f"Link faults are unknown, because {reason}.",))


async def _get(address: str, path: str) -> Any:
    """Fetches a JSON document. Importing an HTTP client for this would block the node's event loop."""
    reader, writer = await asyncio.open_connection(sock=await connect_socket(await resolve(*split_address(address))))
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n".encode())
        try:
            await reader.readexactly(RESPONSE_BYTES_MAX)
        except asyncio.IncompleteReadError as end:  # An HTTP/1.0 response ends with its connection.
            if not end.partial:
                raise ConnectionResetError from None
            return json.loads(end.partial.partition(b"\r\n\r\n")[2])
    raise ValueError(f"the response exceeds {RESPONSE_BYTES_MAX} bytes")


def link_faults(transactions: Sequence[Document], links: Sequence[Document]) -> Iterator[ActiveFault]:
    """Yields a fault for each of the proxy's fault transactions, which are given oldest first, and one for all Toxiproxy toxics."""
    peer_links = _peer_links(links)
    for index, transaction in enumerate(transactions):
        parts = [_describe(transaction, peer_links)]
        newer = {name for each in transactions[index + 1 :] for name in each["links"] if name not in each["resting"]}
        if overridden := newer & transaction["links"].keys():
            where = "" if len(overridden) == len(transaction["links"]) else f" on {_links(overridden, peer_links)}"
            parts.append(f"overridden by a newer fault{where}")
        yield ActiveFault(LINK, str(transaction["id"]), "; ".join(parts), round(transaction["ends_in_s"] * 1000))
    if toxic := [link["link"] for link in links if link["toxics"]]:
        yield ActiveFault(LINK, text=f"Toxiproxy toxics on {_links(toxic, peer_links)}")


def _faulty_links(transactions: Sequence[Document], links: Sequence[Document]) -> Iterator[LinkFault]:
    """Yields the fault that is in force on each link. A link that is open between two cuts of an intermittent fault counts as impaired."""
    resting = {name: each for each in transactions for name in each["resting"]}
    in_force = resting | {name: each for each in transactions for name in each["links"] if name not in each["resting"]}
    for link in links:
        name = link["link"]
        source, destination = name.split(">")
        if transaction := in_force.get(name):
            fault = transaction["links"][name]
            is_cut = FLAGS.keys() & fault.keys() and not _frames(fault) and name not in transaction.get("intermittent", ())
            yield LinkFault(source, destination, CUT if is_cut else IMPAIRED, _effect_on(name, transaction))
        elif link["toxics"]:
            yield LinkFault(source, destination, IMPAIRED, "Toxiproxy toxics")


def _periods(history: Sequence[Document], links: Sequence[Document]) -> Iterator[FaultPeriod]:
    peer_links = _peer_links(links)
    for each in history:
        ended_ms_ago = None if each["ended_s_ago"] is None else round(each["ended_s_ago"] * 1000)
        yield FaultPeriod(LINK, _label(each), _describe(each, peer_links), round(each["began_s_ago"] * 1000), ended_ms_ago)


def _label(transaction: Document) -> str:
    """Returns the name of a transaction's effect, and the link or the node that all of its links have in common."""
    names = list(transaction["links"])
    verb = next((verb for field, verb in VERBS.items() if names and field in transaction["links"][names[0]]), "link fault")
    shared = names if len(names) == 1 else [end for end in "".join(names[:1]).split(">") if all(end in name.split(">") for name in names)]
    return f"{verb} {'<>'.join(shared)}".strip()


def _peer_links(links: Sequence[Document]) -> set[str]:
    return {link["link"] for link in links if CLIENT not in link["link"].split(">")}


def _describe(transaction: Document, peer_links: set[str]) -> str:
    by_effect: dict[str, list[str]] = {}
    for name in transaction["links"]:
        by_effect.setdefault(_effect_on(name, transaction), []).append(name)
    return "; ".join(f"{effect} on {_links(names, peer_links)}" for effect, names in by_effect.items())


def _effect_on(link: str, transaction: Document) -> str:
    fault = transaction["links"][link]
    return ", ".join(_effects(fault)) + _frames(fault) + (" intermittently" if link in transaction.get("intermittent", ()) else "")


def _effects(fault: Document) -> Iterator[str]:
    yield from (words for name, words in FLAGS.items() if name in fault)
    delay_ns, jitter_ns = fault.get("delay_ns", 0), fault.get("jitter_ns", 0)
    if fault.get("jitter") == "uniform":
        yield f"delay {_duration(delay_ns + jitter_ns / 2)} ± {_duration(jitter_ns / 2)}"
    elif jitter_ns:
        yield f"delay {_duration(delay_ns)} with {_duration(jitter_ns)} of {fault['jitter']} jitter"
    elif delay_ns:
        yield f"delay {_duration(delay_ns)}"
    yield from (f"{verb} {_share(fault[name])}" for name, verb in SHARES.items() if name in fault)
    if "forges" in fault:
        yield "forge checksums"
    if "reorder_ppm" in fault:
        yield f"reorder {_share(fault['reorder_ppm'])} by up to {_duration(fault.get('reorder_ns', 0))}"
    if "bytes_per_s" in fault:
        yield f"limit the bandwidth to {format_size(fault['bytes_per_s'], 'parseable')}/s"
    if "slicer" in fault:
        yield f"slice frames into pieces of {format_size(fault['slicer']['average_bytes'], 'precise')}"
    if "close_after_bytes" in fault:
        yield f"close connections after {format_size(fault['close_after_bytes'], 'precise')}"
    if "slow_close_ns" in fault:
        yield f"close connections {_duration(fault['slow_close_ns'])} late"
    if "reset_after_ns" in fault and "refuse" not in fault:
        yield "reset connections" + (f" after {_duration(fault['reset_after_ns'])}" if fault["reset_after_ns"] else "")


def _frames(fault: Document) -> str:
    kinds = " and ".join(fault.get("only", ()))
    if "first" in fault:
        return f" (only the first {fault['first']} of {kinds or 'each frame type'} in each term)"
    return f" (only {kinds})" if kinds else ""


def _links(names: Collection[str], peer_links: set[str]) -> str:
    if set(names) == peer_links:
        return "all links between nodes"
    for node in min(names).split(">"):
        if set(names) == {name for name in peer_links if node in name.split(">")}:
            return f"the links between {node} and the other nodes"
    sources, destinations = (sorted({name.split(">")[end] for name in names}) for end in (0, 1))
    if len(names) > LINKS_LISTED_MAX:
        if set(names) == {f"{source}>{destination}" for source in sources for destination in destinations}:
            return f"the links from {', '.join(sources)} to {', '.join(destinations)}"
        left = [node for node in sources if f"{sources[0]}>{node}" not in names]
        right = [node for node in sources if node not in left]
        if set(names) == {link for one in left for other in right for link in (f"{one}>{other}", f"{other}>{one}")}:
            return f"the links between {', '.join(left)} and {', '.join(right)}"
    return ", ".join(sorted(names))


def _duration(ns: float) -> str:
    return format_duration(ns / NS_PER_MS, "precise")


def _share(ppm: int) -> str:
    return f"{format_number(ppm / PPM_PER_PERCENT)}%"


def disk_effects(faults: Faults) -> Iterator[str]:
    if faults.sync_delay_ms:
        yield f"delays every fsync by {format_duration(faults.sync_delay_ms, 'precise')}"
    if faults.stall:
        yield "is stalled"
    if faults.fail_write is not None:
        yield f"fails every write ({os.strerror(faults.fail_write)})"
    if faults.fail_sync is not None:
        yield f"fails every fsync ({os.strerror(faults.fail_sync)})"
    if faults.skip_sync:
        yield "skips every fsync"
    if faults.free_bytes is not None:
        yield f"has only {format_size(faults.free_bytes)} free"


def clock_effects(clock: SkewedClock) -> Iterator[str]:
    if offset_ms := clock.offset_ms:
        yield f"is {format_duration(abs(offset_ms), 'precise')} {'ahead' if offset_ms > 0 else 'behind'}"
    if drift_ppm := clock.drift_ppm:
        yield f"runs {abs(drift_ppm):,} ppm {'fast' if drift_ppm > 0 else 'slow'}"
