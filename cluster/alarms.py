"""The alarms that a node raises about faults that it has detected.

Every active alarm appears in the node's log, in `quorate status`, on the dashboard and in the metric `quorate_alarm`. Alarms are not
stored: after a restart, the node raises an alarm again if it finds the fault again.
"""

from collections.abc import Iterator
from enum import Enum

from quorate import logs

SHOWN_PER_KIND_MAX = 5
"""The number of alarms of one kind that a node reports. One bad disk can raise an alarm for each of a thousand groups."""


class AlarmKind(Enum):
    """A kind of fault. The value is the anchor of its section in docs/operations/runbooks.md."""

    DISK_STALLED = "a-disk-is-stalled"
    FILE_DAMAGED = "a-file-is-damaged"
    LOG_INCOMPLETE = "a-node-has-lost-writes"
    NODE_CLONED = "a-node-is-cloned"
    REPLICA_DIVERGED = "a-replica-has-diverged"
    CLOCK_SKEW = "clocks-disagree"
    LOOP_BLOCKED = "the-event-loop-is-blocked"

    @property
    def label(self) -> str:
        return self.name.lower()


class Alarms:
    """The active alarms of one node. The subject, such as a group or a peer, distinguishes alarms of the same kind."""

    def __init__(self) -> None:
        self._texts: dict[AlarmKind, dict[str, str]] = {kind: {} for kind in AlarmKind}
        self._log = logs.logger()

    def set(self, kind: AlarmKind, text: str, *, subject: str = "") -> None:
        """Raises an alarm or updates its text, which consists of whole sentences that say what happened and what to do."""
        if subject not in self._texts[kind]:
            self._log.error("alarm raised", kind=kind.label, detail=text)
        self._texts[kind][subject] = text

    def clear(self, kind: AlarmKind, *, subject: str = "") -> None:
        if (text := self._texts[kind].pop(subject, None)) is not None:
            self._log.info("alarm cleared", kind=kind.label, detail=text)

    def count(self, kind: AlarmKind) -> int:
        return len(self._texts[kind])

    def __iter__(self) -> Iterator[tuple[AlarmKind, str]]:
        for kind, texts in self._texts.items():
            for text in list(texts.values())[:SHOWN_PER_KIND_MAX]:
                yield kind, text
