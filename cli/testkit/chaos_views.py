"""Formats the state of the fault proxy and the nodes for `quorate chaos status` and `quorate chaos events`."""

import json
from collections.abc import Callable, Mapping

from quorate.cli import output
from quorate.cli.output import Column, Json
from quorate.clock import NS_PER_MS, NS_PER_S
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.units import format_duration, format_number, format_size
lazy from quorate.testkit.chaos.faults.devices import DeviceState
lazy from quorate.testkit.chaos.faults.injector import ClusterView, NodeView
lazy from quorate.testkit.chaos.faults.links import LinkView

DISK_FAULT_LABELS = {"stall": "stalled", "skip_sync": "lying", "fail_write": "full", "fail_sync": "failing", "free_bytes": "nearly full"}
CLIENT = "client"
PPM_PER_PERCENT = 10_000
OPEN = "open"
SHARES = {"drop_ppm": "drop", "duplicate_ppm": "double", "reorder_ppm": "reorder", "corrupt_ppm": "corrupt", "tear_ppm": "tear"}
LINK_FAULT_LABELS = {
    "cut": "cut",
    "refuse": "refuse",
    "black_hole": "black hole",
    "half_open": "half open",
    "slicer": "sliced",
    "slow_close_ns": "slow close",
    "close_after_bytes": "limited",
    "forges": "forged",
}
NODE_COLUMNS = (Column("NODE"), Column("PROCESS"), Column("ROLE"), Column("TERM", number=True), Column("DISK"), Column("CLOCK"))


def describe_link(link: LinkView) -> str:
    """Returns a short description of a link's behaviour, such as "open", "cut" or "50ms±30ms pareto, drop 10%"."""
    if link.state == "toxic":
        return "toxics"
    labels = [words for name, words in LINK_FAULT_LABELS.items() if link.fault.get(name)]
    delay, jitter = _number(link.fault, "delay_ns"), _number(link.fault, "jitter_ns")
    if link.fault.get("jitter") == "uniform" and jitter:
        delay, jitter = delay + jitter / 2, jitter / 2
    if jitter:
        labels.append(f"{format_number(delay / NS_PER_MS)}±{format_number(jitter / NS_PER_MS)}ms {link.fault.get('jitter')}")
    elif delay:
        labels.append(f"{format_number(delay / NS_PER_MS)}ms")
    labels += [
        f"{words} {format_number(share / PPM_PER_PERCENT)}%" for name, words in SHARES.items() if (share := _number(link.fault, name))
    ]
    if rate := _number(link.fault, "bytes_per_s"):
        labels.append(format_size(int(rate), "parseable") + "/s")
    if "reset_after_ns" in link.fault:
        labels.append("reset")
    return ", ".join(labels) or (OPEN if link.state == OPEN else link.state)


def _number(fault: Mapping[str, object], name: str) -> float:
    value = fault.get(name)
    return value if isinstance(value, (int, float)) and not isinstance(value, bool) else 0


def show(view: ClusterView, addressed: Callable[[str], str] = str) -> None:
    cells = [_node_row(name, node) for name, node in view.nodes.items()]
    output.table(NODE_COLUMNS, cells)
    for fault in view.member_faults:
        output.line(addressed(f"{fault} is active; run `quorate chaos heal` to end it."))
    output.line()
    if not view.has_proxy:
        output.line("There is no fault proxy to query. Add --proxy HOST:PORT to --endpoints, or create a local cluster with `up --proxy`.")
        return
    if view.proxy_error:
        output.line(f"The state of the links is unknown: {view.proxy_error}.")
        return
    ends = [*view.nodes, *([CLIENT] if any(_is_faulty_for_clients(link) for link in view.links.values()) else [])]
    rows = [[f"{source} >", *("" if source == other else _cell(view.links, source, other) for other in ends)] for source in ends]
    output.table([Column("FROM \\ TO"), *map(Column, ends)], rows)
    for id, left_s in view.transactions.items():
        links = [name for name, link in view.links.items() if link.by == id]
        rules = f"applies to {', '.join(links)}" if links else "currently applies to no link"
        output.line(
            addressed(f"{id}: {rules}, expires in {format_duration(round(left_s * 1000))}; run `quorate chaos heal {id}` to end it.")
        )
    if not view.transactions:
        output.line("No link faults are active.")


def _cell(links: Mapping[str, LinkView], source: str, destination: str) -> str:
    link = links.get(f"{source}>{destination}")
    return "" if link is None else describe_link(link)


def _is_faulty_for_clients(link: LinkView) -> bool:
    return CLIENT in link.name.split(">") and link.state != OPEN


def _node_row(name: str, node: NodeView) -> list[str]:
    group = node.status.groups.get(DEFAULT_GROUP) if node.status is not None else None
    role, term = (group.role, str(group.term)) if group is not None else ("", "")
    process = node.process if node.status is not None or node.process != "running" else "silent"
    return [name, process, role, term, _describe_disk(node.devices), _describe_clock(node.devices)]


def _describe_disk(devices: DeviceState | None) -> str:
    if devices is None or not devices.disk:
        return ""
    disk, labels = devices.disk, []
    if delay_ms := disk.get("sync_delay_ms"):
        labels.append(f"slow by {delay_ms}ms")
    labels += [words for name, words in DISK_FAULT_LABELS.items() if disk.get(name) is not None and disk.get(name) is not False]
    return f"{', '.join(labels)}{_left(devices.disk_ends_in_ms)}"


def _describe_clock(devices: DeviceState | None) -> str:
    if devices is None or not (devices.clock_offset_ms or devices.clock_drift_ppm):
        return ""
    drift = f", {devices.clock_drift_ppm:+} ppm" if devices.clock_drift_ppm else ""
    return f"{devices.clock_offset_ms / 1000:+g} s{drift}{_left(devices.clock_ends_in_ms)}"


def _left(ms: int) -> str:
    return f" ({format_duration(ms)} left)" if ms else ""


def as_json(view: ClusterView) -> dict[str, Json]:
    nodes: dict[str, Json] = {}
    for name, node in view.nodes.items():
        group = node.status.groups.get(DEFAULT_GROUP) if node.status is not None else None
        devices = node.devices
        nodes[name] = {
            "process": node.process,
            "answers": node.status is not None,
            "ready": node.status is not None and node.status.ready,
            "role": group.role if group is not None else None,
            "term": group.term if group is not None else None,
            "switches": devices is not None,
            "disk": {key: value for key, value in devices.disk.items() if isinstance(value, int)} if devices else {},
            "disk_ends_in_ms": devices.disk_ends_in_ms if devices else 0,
            "clock_offset_ms": devices.clock_offset_ms if devices else 0,
            "clock_drift_ppm": devices.clock_drift_ppm if devices else 0,
            "clock_ends_in_ms": devices.clock_ends_in_ms if devices else 0,
        }
    links: dict[str, Json] = {
        name: {"does": describe_link(link), "state": link.state, "mode": link.mode, "by": link.by, "counts": dict(link.counts)}
        for name, link in view.links.items()
    }
    return {
        "proxy": view.has_proxy,
        "proxy_answers": view.has_proxy and not view.proxy_error,
        "nodes": nodes,
        "member_faults": list(view.member_faults),
        "links": links,
        "transactions": dict(view.transactions),
    }


def event_line(event: Mapping[str, object], *, is_json: bool) -> str:
    """Formats one event of the fault proxy as a line of text or JSON."""
    if is_json:
        return json.dumps(event)
    time_ns, rest = event.get("time_ns"), {name: value for name, value in event.items() if name not in ("event", "number", "time_ns")}
    clock = f"{time_ns / NS_PER_S:.3f}" if isinstance(time_ns, int) else ""
    facts = "  ".join(f"{name}={_fact(value)}" for name, value in rest.items())
    return f"{event.get('number')} {clock:>12} {event.get('event')}  {facts}".rstrip()


def _fact(value: object) -> str:
    return ",".join(map(str, value)) if isinstance(value, list) else str(value)
