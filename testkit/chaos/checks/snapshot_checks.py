"""Checks that every node that was down or partitioned caught up from a snapshot. The check runs if the scenario has `expect: {snapshots:
true}`.

The evidence is the node's own log. A node logs the `RESTORED` event when it restores a snapshot that it received, but not when it takes a
snapshot itself or loads one at startup. Each outage of a node is checked separately, because a snapshot from an earlier outage proves
nothing about a later one.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from math import inf
from pathlib import Path

from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.testkit.chaos.record import FaultBand, Ms

RESTORED = "snapshot restored"


def restored_ms(log: Path, began: datetime) -> list[Ms]:
    """Returns the times at which the node restored a snapshot that it had received, in ms since the start of the run (`began`). The list is
    empty if the node has no log file.
    """
    try:
        with log.open(encoding="utf-8", errors="replace") as lines:
            times = [_time(line) for line in lines if RESTORED in line]
    except OSError:
        return []
    return [(at - began).total_seconds() * 1_000 for at in times if at is not None and at >= began]


def _time(line: str) -> datetime | None:
    try:
        fields = json.loads(line)
    except ValueError:
        return None  # The line is incomplete because the node was killed while writing it.
    if (fields.get("event"), fields.get("group")) != (RESTORED, DEFAULT_GROUP):
        return None
    return datetime.fromisoformat(fields["timestamp"])


def missing(bands: Sequence[FaultBand], restored: Mapping[str, Sequence[Ms]]) -> Iterator[str]:
    """Yields a message for each outage after which the affected node did not restore a snapshot. A snapshot counts only if the node
    restored it before its next outage.
    """
    hits = [(band, name) for band in bands for name in band.nodes]
    if not hits:
        yield "No fault took a node down, so no node could catch up from a snapshot."
    for band, name in hits:
        until_ms = min((other.start_ms for other, hit in hits if hit == name and other.start_ms > band.start_ms), default=inf)
        if not any(band.start_ms <= at_ms < until_ms for at_ms in restored.get(name, ())):
            yield f"No snapshot reached {name} after `{band.text}`, so the run does not show that the node can catch up from one."
