"""The ablations of backups, restores, addresses, low disks, discovery, upgrades and gossip keys, by campaign."""

import asyncio

from quorate.cluster.kv import keyvalue, snapshot
from quorate.cluster.kv.leases import Deadlines
from quorate.cluster.kv.store import pack
from quorate.cluster.node import restored
from quorate.cluster.node.upgrade import Upgrade
from quorate.cluster.peers import bootstrap
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.member_discovery import MemberDiscovery
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica import group_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.cluster.storage import directory
from quorate.cluster.storage.storage_ids import BACKUP_SEPARATOR, first_start_unix_ms
from tests.deterministic.cluster.safeguards import backup_ablations, disk_ablations, gossip_ablations
from tests.deterministic.cluster.safeguards.address_campaign import only_members_come_back
from tests.deterministic.cluster.safeguards.discovery_campaign import all_members_form
from tests.deterministic.cluster.safeguards.restore_campaigns import (
    TTL_MS,
    leases_get_their_full_ttl,
    nodes_begin_at_one_index,
    numbers_are_new,
    numbers_are_new_after_every_restore,
    old_clients_get_errors,
    old_nodes_stay_out,
    only_one_backup_forms,
    used_directories_stay,
)
from tests.deterministic.cluster.safeguards.upgrade_campaign import nothing_new_before_finish
from tests.support.cluster.safeguards.campaign import Ablation

_find, _begin_term = MemberDiscovery.find, Deadlines._begin_term


async def find_any_number(discovery):
    discovery._config = discovery._config.model_copy(update={"expect": None})
    return await _find(discovery)


def next_step(backup_index, **times):
    return (backup_index // restored.STEP + 1) * restored.STEP


def own_first_start(members):
    return first_start_unix_ms(members.get(asyncio.get_running_loop().current.name).storage)


def renumbered_without_compacting(chunks, revision):
    _, *slices = snapshot.renumbered(chunks, revision)
    return pack((snapshot.VERSION, revision, 0)), *slices


def no_time_in_a_new_term(deadlines, now_ms, term):
    _begin_term(deadlines, now_ms - TTL_MS, term)


class Everything:
    def __contains__(self, name):
        return True


ABLATIONS = {
    **backup_ablations.ABLATIONS,
    old_nodes_stay_out: {
        "NoClusterId": Ablation(
            "The cluster ID keeps old nodes out of a restored cluster",
            [PeerIdentity],
            "_check_cluster_id",
            lambda *_: None,
            0,
            "old node admitted",
        ),
    },
    numbers_are_new: {
        "IndexGoesOn": Ablation(
            "A restore advances the log index, and therefore lease IDs",
            [restored],
            "start_index",
            lambda backup_index, **times: backup_index,
            0,
            "lease id reused",
        ),
        "RevisionGoesOn": Ablation(
            "A restore advances the revision", [keyvalue], "renumbered", lambda chunks, revision: chunks, 0, "revision decreased"
        ),
    },
    numbers_are_new_after_every_restore: {
        "IgnoresClocks": Ablation(
            "The restored log index is derived from the current time, so it exceeds the indexes of earlier restores",
            [restored],
            "start_index",
            next_step,
            0,
            "revision decreased",
        ),
        "TrustsLatestClock": Ablation(
            "A restore uses the median of the members' clocks", [restored], "median_high", max, 0, "revision decreased"
        ),
    },
    nodes_begin_at_one_index: {
        "TrustsOwnClock": Ablation(
            "All members derive the restored index from the same time",
            [restored],
            "formed_unix_ms",
            own_first_start,
            0,
            "nodes begin at different indexes",
        ),
    },
    only_one_backup_forms: {
        "FormsWithEmptyNodes": Ablation(
            "Bootstrap waits until every member has a backup", [bootstrap], "_backup_of", lambda storage: "", 0, "formed with no backup"
        ),
        "FormsWithAnyBackup": Ablation(
            "All members must have the same backup",
            [bootstrap],
            "_backup_of",
            lambda storage: "any" if BACKUP_SEPARATOR in storage else "",
            1,
            "formed with another backup",
        ),
    },
    old_clients_get_errors: {
        "KeepsSessions": Ablation("A restore drops sessions", [GroupMachine], "forget_sessions", lambda _: None, 0, "old session survives"),
        "NothingIsCompacted": Ablation(
            "Watches from before a restore fail with `Compacted`",
            [keyvalue],
            "renumbered",
            renumbered_without_compacting,
            0,
            "old watch survives",
        ),
    },
    leases_get_their_full_ttl: {
        "LeasesEndAtOnce": Ablation(
            "Restored leases get their full TTL", [Deadlines], "_begin_term", no_time_in_a_new_term, 0, "lease ended early"
        ),
    },
    used_directories_stay: {
        "RestoresOverData": Ablation(
            "A restore refuses to write to a directory that is in use",
            [directory],
            "IGNORED_ENTRIES",
            Everything(),
            0,
            "directory in use changed",
        ),
    },
    only_members_come_back: {
        "AnyDiskComesBack": Ablation(
            "A member must keep its disk when it changes address",
            [PeerIdentity],
            "check_storage",
            lambda *_: None,
            2,
            "wrong disk accepted",
        ),
        "TellsNoAddresses": Ablation("Nodes share their peers' addresses", [PeerNetwork], "announced", lambda _: {}, 2, "no progress"),
    },
    **disk_ablations.ABLATIONS,
    all_members_form: {
        "FormsWithThoseFound": Ablation(
            "Discovery waits for `expect` members", [MemberDiscovery], "find", find_any_number, 0, "smaller cluster"
        ),
    },
    nothing_new_before_finish: {
        "MarksAtOnce": Ablation(
            "Logs keep the old format version until `upgrade finish`",
            [GroupMachine],
            "_allowed_version",
            COMMANDS_VERSION,
            0,
            "new version",
        ),
        "TakesNewCommands": Ablation(
            "New commands are refused until `upgrade finish`", [GroupMachine], "_refuse", lambda *_: None, 0, "new command"
        ),
        "FoundsNewGroups": Ablation(
            "New groups are not created until `upgrade finish`", [group_machine], "version_of_group", lambda _: 0, 0, "new group"
        ),
        "FinishesWithoutAll": Ablation(
            "`upgrade finish` requires every member", [Upgrade], "_check_members", lambda *_: None, 0, "finished without a member"
        ),
    },
    **gossip_ablations.ABLATIONS,
}
