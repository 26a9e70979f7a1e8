"""The human-readable trace of a run, which is also the output of scenarios.

The text depends only on the events, so two runs of one seed produce byte-for-byte identical traces.
"""

from collections.abc import Iterable
from dataclasses import fields
from zlib import crc32

from quorate.protocols.core import Effects, Entry, Kind, Message, NodeId, original
from quorate.protocols.shared.log import unpack
from quorate.testkit.engine_simulator.invariants.envelopes import describe as describe_command
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, Schedule
from quorate.testkit.fault_names import ENGINE_FAULTS
from quorate.text import counted


def describe_entry(entry: Entry) -> str:
    """Formats an entry as its index, term and content, for example `8/2 no-op`.

    `9/4 of 2 no-op` is an entry at index 9 in term 4 that was first proposed in term 2.
    """
    ballot, entry = entry.term, original(entry)
    match entry.kind:
        case Kind.COMMAND:
            what = describe_command(entry.data)
        case Kind.NOOP:
            what = "no-op"
        case _:
            what = "members"
    again = "" if ballot == entry.term else f" of {entry.term}"
    return f"{entry.index}/{ballot}{again} {what}"


def describe_entries(entries: Iterable[Entry]) -> str:
    return "[" + ", ".join(describe_entry(entry) for entry in entries) + "]"


def describe(message: Message) -> str:
    """Formats a message as `Name(field=value, ...)`. Packed entries are decoded, and empty fields are omitted."""
    shown = []
    for field in fields(message):  # type: ignore[arg-type]  # the decorator makes every message a dataclass
        value = getattr(message, field.name)
        if isinstance(value, bytes):
            if value:
                shown.append(f"{field.name}={describe_blob(value)}")
        elif value is True:
            shown.append(field.name)
        elif value not in (None, False, "", ()):
            shown.append(f"{field.name}={value}")
    return f"{type(message).__name__}({', '.join(shown)})"


def describe_blob(blob: bytes) -> str:
    try:
        return describe_entries(unpack(blob))
    except ValueError:
        return f"{len(blob)} bytes"


def describe_settings(settings: Settings) -> str:
    """Describes the settings of a simulated cluster in a few lines."""
    faults = [f"{name} {weight}" for name, weight in zip(ENGINE_FAULTS, settings.weights) if weight]
    snapshots = f"a snapshot every {settings.compact_every} entries" if settings.compact_every else "no snapshots"
    return "\n".join(
        (
            f"{counted(settings.nodes, 'node')}, {counted(settings.clients, 'client')}, {percent(settings.read_ppm)} reads; {snapshots}",
            f"links: {describe_rule(settings.rule)}",
            f"disks: a sync takes up to {ms(settings.fsync_ns)}; {percent(settings.slow_fsync_ppm)} take up to "
            f"{ms(settings.slow_fsync_ns)}",
            f"faults: every {ms(settings.fault_ns)}, repaired after {ms(settings.repair_ns)}; weights: {', '.join(faults) or 'none'}",
        )
    )


def describe_rule(rule: Rule) -> str:
    """Describes the delay and fault settings with which every link starts."""
    parts = [f"{ms(rule.delay_ns)} delay with {ms(rule.jitter_ns)} {rule.jitter.value} jitter"]
    rates = ((rule.drop_ppm, "lost"), (rule.duplicate_ppm, "duplicated"), (rule.corrupt_ppm, "damaged"))
    parts += [f"{percent(rate)} {what}" for rate, what in rates if rate]
    if rule.reorder_ppm:
        parts.append(f"{percent(rule.reorder_ppm)} held back by up to {ms(rule.reorder_ns)}")
    return ", ".join(parts) + ("; as a stream" if rule.stream else "; as single messages")


def ms(ns: int) -> str:
    return f"{ns / MILLISECOND:g} ms"


def percent(ppm: int) -> str:
    return f"{ppm / 10_000:g} %"


class Trace:
    """Collects trace lines while the `on` attribute is True. Callers check that attribute first, because formatting an event costs more
    than running the event.

    If `timed` is True, the trace also includes timestamps, message arrivals and syncs. Scenarios omit these details, because the scenario's
    commands already imply them.
    """

    def __init__(self, schedule: Schedule, on: bool = False, timed: bool = True) -> None:
        self._schedule = schedule
        self._timed = timed
        self.on = on
        self.lines: list[str] = []
        self.digest = 0

    def record(self, who: str, what: str) -> None:
        if self.on:
            line = f"{self._schedule.now / MILLISECOND:>10.3f} {who} {what}" if self._timed else f"{who} {what}"
            self.lines.append(line)
            self.digest = crc32(line.encode(), self.digest)

    def receives(self, name: NodeId, sender: NodeId, message: Message) -> None:
        if self._timed:
            self.record(name, f"< {sender} {describe(message)}")

    def takes(self, name: NodeId, effects: Effects) -> None:
        """Adds one line for each effect, in execution order."""
        for note in effects.notes:
            facts = " ".join(f"{key}={value}" for key, value in note.fields.items())
            self.record(name, f"* {note.kind} {facts}".rstrip())
        for send in effects.sends:
            self.record(name, f"> {send.to} {describe(send.message)}")
        if effects.writes:
            parts = [f"writes {effects.serial}:"]
            if effects.snapshot is not None:
                parts.append(f"snapshot {effects.snapshot.index}/{effects.snapshot.term}")
            if effects.truncate is not None:
                parts.append(f"truncate {effects.truncate}")
            if effects.promise is not None:
                parts.append(describe(effects.promise))
            if effects.entries:
                parts.append(describe_entries(effects.entries))
            self.record(name, " ".join(parts))
        for send in effects.sends_after_sync:
            self.record(name, f">> {send.to} {describe(send.message)}")
        if effects.committed:
            self.record(name, f"commits {describe_entries(effects.committed)}")
        for ready in effects.reads:
            self.record(name, f"may answer a read from {ready.index}")
        for refused in effects.refused:
            self.record(name, f"refuses: {refused.reason.value}" + (f", ask {refused.leader}" if refused.leader else ""))
        for transfer in effects.transfers:
            self.record(name, f"streams snapshot {transfer.snapshot.index}/{transfer.snapshot.term} to {transfer.to}")

    def synced(self, name: NodeId, serial: int) -> None:
        if self._timed:
            self.record(name, f"synced {serial}")
