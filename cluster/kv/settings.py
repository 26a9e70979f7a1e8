"""The settings of the key-value service, which are the `[services.keyvalue]` section of a node's configuration.

The history is replicated state, so a replica never applies these settings itself. A group's leader proposes its own settings whenever they
differ from the limits in the group's state, and every replica adopts them at the same position in the log.
"""

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from quorate.cluster.kv.history import HistoryLimits
from quorate.cluster.kv_api.limits import DELETED_KEYS_MAX, HISTORY_BYTES_MAX, HISTORY_EVENTS_MAX

MIB = 1 << 20

CHANGES_MIN, MIB_MIN = 2 * DELETED_KEYS_MAX, 8
"""The smallest limits. Watches read from the history, so it must hold the changes of any write other than a bulk deletion."""
CHANGES_MAX, MIB_MAX = 1_000_000, 65_536
"""The largest limits. A range read of the oldest revision has to scan all changes."""

Changes = Annotated[int, Field(ge=CHANGES_MIN, le=CHANGES_MAX)]
Mebibytes = Annotated[int, Field(ge=MIB_MIN, le=MIB_MAX)]


class GroupSettings(BaseModel):
    """The settings of one group. Omitted settings are inherited from `[services.keyvalue]`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    history_changes: Changes | None = None
    history_mib: Mebibytes | None = None


class KeyValueSettings(BaseModel):
    """The amount of history that each key-value group keeps for watches and for reads of past revisions."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    history_changes: Changes = HISTORY_EVENTS_MAX
    history_mib: Mebibytes = HISTORY_BYTES_MAX // MIB
    groups: dict[str, GroupSettings] = {}

    def history_limits(self, group: str) -> HistoryLimits:
        own = self.groups.get(group) or GroupSettings()
        return HistoryLimits(own.history_changes or self.history_changes, (own.history_mib or self.history_mib) * MIB)
