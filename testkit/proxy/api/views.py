"""Read-only views of the proxy's links, active faults, ports and metrics as plain data."""

from collections.abc import Iterator
from dataclasses import asdict

from quorate.clock import NS_PER_S
from quorate.cluster.http.samples import Sample
from quorate.testkit.proxy.fault import Fault
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.network import CLIENT, ProxyNetwork
from quorate.testkit.proxy.transactions import FaultTransaction

US_PER_NS = 1_000
NOT_RULES = frozenset({"plain", "other"})
LIMITS = frozenset({"close_after_bytes", "reset_after_ns", "close_after_ns"})
"""The fields of a fault in which 0 means "at once", and only None means "never"."""


def fault_view(fault: Fault) -> dict[str, object]:
    """Returns the fault's mode, and every field of the fault whose value differs from the value on a healthy link."""
    values = asdict(fault)
    rule = {name: value for name, value in values.pop("rule").items() if name not in NOT_RULES}
    rule["jitter"] = fault.rule.jitter.value if fault.rule.jitter_ns else None
    rule["only"] = sorted(fault.rule.only)
    mode = "stream" if rule.pop("stream") else "message"
    return {"mode": mode} | {name: value for name, value in (rule | values).items() if value or (name in LIMITS and value is not None)}


def link_view(link: Link) -> dict[str, object]:
    counts = link.counts
    delivered = max(1, counts.delivered)
    return {
        "link": link.name,
        "state": "faulty" if link.by else "toxic" if link.layers else "open",
        "mode": link.mode.value,
        "by": link.by,
        "fault": fault_view(link.fault),
        "toxics": len(link.layers),
        "seed": link.seed,
        "connections": len(link.pipes),
        "frames": dict(sorted(counts.frames.items())),
        "bytes": dict(sorted(counts.bytes.items())),
        "delivered": counts.delivered,
        "delayed": counts.delayed,
        "dropped": counts.dropped,
        "held": counts.held,
        "duplicated": counts.duplicated,
        "inverted": counts.inverted,
        "corrupted": counts.corrupted,
        "torn": counts.torn,
        "carried_over": counts.carried_over,
        "sliced": counts.sliced,
        "resets": counts.resets,
        "closes": counts.closes,
        "queued_frames": link.queued_frames,
        "queued_bytes": link.queued_bytes,
        "intended_delay_us_mean": counts.intended_ns // delivered // US_PER_NS,
        "actual_delay_us_mean": counts.actual_ns // delivered // US_PER_NS,
        "late_us_max": counts.late_ns_max // US_PER_NS,
    }


def transaction_view(transaction: FaultTransaction, network: ProxyNetwork) -> dict[str, object]:
    return {
        "id": transaction.id,
        "seed": transaction.seed,
        "ends_in_s": round(max(0, transaction.until_ns - network.timing.now_ns()) / NS_PER_S, 3),
        "links": {network.links[pair].name: fault_view(fault) for pair, fault in transaction.faults.items()},
        "resting": sorted(network.links[pair].name for pair in transaction.resting),
        "intermittent": sorted(network.links[pair].name for pair in transaction.intermittent),
    }


def period_view(transaction: FaultTransaction, ended_ns: int | None, network: ProxyNetwork) -> dict[str, object]:
    """Returns an active or ended transaction, with the time since it began and since it ended."""
    view, now_ns = transaction_view(transaction, network), network.timing.now_ns()
    return {name: view[name] for name in ("id", "links", "intermittent")} | {
        "began_s_ago": round((now_ns - transaction.since_ns) / NS_PER_S, 3),
        "ended_s_ago": None if ended_ns is None else round((now_ns - ended_ns) / NS_PER_S, 3),
    }


def ports_view(network: ProxyNetwork) -> list[dict[str, object]]:
    """Returns the table of ports, which gives the address at which each source reaches each destination."""
    return [
        {
            "link": port.name,
            "listen": port.address,
            "leads_to": port.upstream,
            "for": "clients" if CLIENT in pair else "peers",
            "listening": port.is_listening,
            "connections": len(port.relays),
            "accepted": port.accepted,
            "refused": port.refusals,
            "failed_dials": port.failed_dials,
            "last_problem": port.last_problem,
        }
        for pair, port in network.ports.items()
    ]


def samples(network: ProxyNetwork, active_count: int) -> Iterator[Sample]:
    yield Sample("quorate_proxy_transactions", "gauge", "active fault transactions", {}, active_count)
    yield Sample("quorate_proxy_events", "counter", "events recorded", {}, network.events.count)
    for link in network.links.values():
        labels, counts = {"link": link.name}, link.counts
        yield Sample("quorate_proxy_link_faulty", "gauge", "1 if a fault applies to the link", labels, not link.is_open)
        yield Sample("quorate_proxy_connections", "gauge", "open connections that carry the link's frames", labels, len(link.pipes))
        yield Sample("quorate_proxy_queued_bytes", "gauge", "bytes in flight or held back", labels, link.queued_bytes)
        for kind, count in counts.frames.items():
            yield Sample("quorate_proxy_frames", "counter", "frames read, by type", {**labels, "type": kind}, count)
        for kind, size in counts.bytes.items():
            yield Sample("quorate_proxy_bytes", "counter", "bytes read, by frame type", {**labels, "type": kind}, size)
        for name, value, words in (
            ("delivered", counts.delivered, "frames delivered, including duplicates"),
            ("dropped", counts.dropped, "frames dropped"),
            ("held", counts.held, "stream frames held back by a cut"),
            ("duplicated", counts.duplicated, "duplicate frames created"),
            ("inverted", counts.inverted, "frames delivered out of order"),
            ("corrupted", counts.corrupted, "frames corrupted"),
            ("torn", counts.torn, "frames truncated"),
            ("sliced", counts.sliced, "frames sent in slices"),
            ("resets", counts.resets, "connections reset by a fault"),
            ("closes", counts.closes, "connections closed, or delayed in closing, by a fault"),
        ):
            yield Sample(f"quorate_proxy_{name}", "counter", words, labels, value)
