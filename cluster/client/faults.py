"""Typed records for the injected faults that a node reports. Only a node whose status has `reports_faults` serves the method."""

from dataclasses import dataclass

FAULTS_METHOD = "active_faults"
LINK, DISK, CLOCK = KINDS = ("link", "disk", "clock")
NODE = "node"
"""The kind of the faults that a node cannot report itself, such as a kill. Only a local cluster records them."""
PROXY_TIMEOUT_S = 1.0
"""How long a node waits for the fault proxy. A caller adds this time to its own timeout."""
PERIODS_MAX = 100
"""The number of ended faults that the proxy, and each device of a node, remember for the dashboard's charts."""
CUT, IMPAIRED = "cut", "impaired"
"""The states of a link with a fault. An impaired link still delivers some messages, or delivers them some of the time."""


@dataclass(frozen=True, slots=True)
class ActiveFault:
    """One injected fault."""

    kind: str = ""
    """One of `KINDS`, or `NODE`."""
    id: str = ""
    """The ID under which the fault was injected. It is empty if the fault has none."""
    text: str = ""
    """What the fault does and where, such as "drop 10% on all links between nodes"."""
    ends_in_ms: int | None = None
    """The time until the fault expires, or None if it lasts until it is healed."""


@dataclass(frozen=True, slots=True)
class FaultReport:
    """The faults that one node, or a whole cluster, knows of."""

    active: tuple[ActiveFault, ...] = ()
    checked: tuple[str, ...] = ()
    """The kinds of faults that were looked up. Nothing is known about the other kinds."""
    problems: tuple[str, ...] = ()
    """A sentence for each lookup that failed."""
    proxy: str = ""
    """The address of the fault proxy's control API, if there is one."""


@dataclass(frozen=True, slots=True)
class LinkFault:
    """The fault that is in force on one direction of a link."""

    source: str = ""
    """The name of the sending node, or "client"."""
    destination: str = ""
    state: str = ""
    """`CUT` or `IMPAIRED`."""
    text: str = ""
    """What the fault does, such as "drop 10%"."""


@dataclass(frozen=True, slots=True)
class FaultPeriod:
    """The time span of an active or recently ended fault. Its bounds are ages, so that clocks need not agree."""

    kind: str = ""
    label: str = ""
    """A short form of `text`, such as "cut n2"."""
    text: str = ""
    began_ms_ago: int = 0
    ended_ms_ago: int | None = None
    """None if the fault is active."""


@dataclass(frozen=True, slots=True)
class NodeFaultReport(FaultReport):
    """A node's whole response, which adds what the dashboard draws."""

    links: tuple[LinkFault, ...] = ()
    periods: tuple[FaultPeriod, ...] = ()
