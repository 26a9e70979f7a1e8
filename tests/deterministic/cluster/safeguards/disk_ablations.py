"""Ablations of the rules for nodes that are low on disk space."""

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.node.capacity import disk_reserve
from quorate.cluster.node.capacity.disk_reserve import DiskReserve
from tests.deterministic.cluster.safeguards.disk_campaign import only_a_low_majority_refuses
from tests.support.cluster.safeguards.campaign import Ablation

DAY_MS = 86_400_000

_on_peer_low = DiskReserve.on_peer_low


async def keep_leading(reserve, replica):
    pass


def count_one_as_all(reserve, peer):
    for member in reserve._config.members:
        _on_peer_low(reserve, member)


ABLATIONS = {
    only_a_low_majority_refuses: {
        "LowNodeKeepsLeading": Ablation(
            "A leader that is low on disk space transfers leadership",
            [DiskReserve],
            "_transfer_leadership",
            keep_leading,
            0,
            "leader low on disk",
        ),
        "OneLowNodeRefuses": Ablation(
            "One full disk does not stop the cluster", [DiskReserve], "on_peer_low", count_one_as_all, 0, "blocked by one full disk"
        ),
        "LowMajorityWrites": Ablation(
            "New data is refused when a majority of nodes is low on disk space",
            [disk_reserve],
            "_refuse_new_data",
            lambda *_: None,
            0,
            "written despite full disks",
        ),
        "RefusesDeletes": Ablation("Deletes are always accepted", [KeyValueMachine], "adds_data", lambda *_: True, 0, "delete refused"),
        "PeerStaysLow": Ablation(
            "Writes resume once space is freed", [disk_reserve], "NOTIFICATION_TTL_MS", DAY_MS, 0, "refused despite free space"
        ),
    },
}
