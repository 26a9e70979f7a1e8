"""Ablations of the rules for taking, verifying and merging backups."""

import os
import tempfile
from dataclasses import replace
from types import SimpleNamespace

from quorate.cluster.backup import disk, files, merging, taking, verification
from quorate.cluster.kv.snapshot import FrozenView
from quorate.cluster.node.rpc.backup import BackupService
from quorate.cluster.node.services import make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage import backups
from quorate.cluster.storage.backups import END, BackupReader
from quorate.cluster.storage.errors import DamagedBackup
from quorate.cluster.storage.files import RealFiles
from tests.deterministic.cluster.safeguards.backup_campaigns import (
    NEXT_FORMAT,
    backups_hold_all_writes,
    damaged_backups_are_refused,
    merging_takes_the_furthest,
    two_clusters_are_not_merged,
    users_are_saved_on_request,
)
from tests.deterministic.cluster.safeguards.file_campaigns import logs_count_up_to_their_first_gap, only_whole_files_get_their_name
from tests.support.cluster.safeguards.campaign import Ablation

_begin, _pairs, _frame, _checksum = BackupService._begin, FrozenView.pairs, BackupReader._frame, backups._checksum
_apply_log = disk._apply_log


class WithoutBarrier:
    def __init__(self, replica):
        self._replica = replica

    def __getattr__(self, name):
        return getattr(self._replica, name)

    async def barrier(self, *, timeout):
        pass


def begin_at_once(service, connection, replica):
    return _begin(service, connection, WithoutBarrier(replica))


def newest_pairs(view):
    return ((key, view.store.records.get(key)) for key, _ in _pairs(view))


def frame_or_end(reader):
    try:
        return _frame(reader)
    except DamagedBackup as damage:
        if "truncated" not in str(damage):
            raise
        return END, b""


def verify_without_comparing(backup, group, contents):
    verification.rebuild(backup, group, GroupMachine(make_machine(group.machine)))
    return verification.VerifiedGroup(group, backup.ended.size, backup.ended.digest)


def choose_by(field):
    return lambda copies: merging.MergeChoice(max(copies, key=lambda copy: getattr(copy.header, field)), ())


def readable_file(**name):
    descriptor, path = tempfile.mkstemp(**name)
    os.fchmod(descriptor, 0o644)
    return descriptor, path


def apply_across_gaps(machine, snapshot, entries):
    return _apply_log(machine, snapshot, [replace(entry, index=index) for index, entry in enumerate(entries, 1)])


ABLATIONS = {
    backups_hold_all_writes: {
        "BacksUpAtOnce": Ablation(
            "A backup contains every previously acknowledged write", [BackupService], "_begin", begin_at_once, 1, "backup lacks a write"
        ),
        "BacksUpNewestValues": Ablation(
            "Each group is saved at one point in time", [FrozenView], "pairs", newest_pairs, 5, "inconsistent backup"
        ),
    },
    damaged_backups_are_refused: {
        "NoEndMark": Ablation("A backup must have its end marker", [BackupReader], "_frame", frame_or_end, 0, "truncated backup accepted"),
        "NoChecksums": Ablation("Each frame has a checksum", [backups], "_checksum", lambda *_: 0, 0, "changed backup accepted"),
        "ChecksumsNotChained": Ablation(
            "Each checksum also covers the previous frame",
            [backups],
            "_checksum",
            lambda kind, body, before: _checksum(kind, body, 0),
            0,
            "incomplete backup accepted",
        ),
        "RebuiltStateUnchecked": Ablation(
            "`verify` checks the digest of the rebuilt state",
            [verification],
            "_verify_group",
            verify_without_comparing,
            0,
            "wrong state verified",
        ),
        "ReadsNewerFormat": Ablation("Newer backup formats are refused", [backups], "FORMAT", NEXT_FORMAT, 0, "newer backup accepted"),
    },
    only_whole_files_get_their_name: {
        "WritesInPlace": Ablation(
            "The backup file gets its final name only when it is complete",
            [files],
            "new_file",
            lambda path: path.open("xb"),
            0,
            "partial backup published",
        ),
        "ReplacesFiles": Ablation("Existing files are never overwritten", [files], "_publish", os.replace, 0, "file replaced"),
        "NoSync": Ablation("The backup file is synced before it is renamed", [files], "sync_file", lambda _: None, 0, "backup not synced"),
        "ReadableBackup": Ablation(
            "Only the owner can read a backup", [files], "tempfile", SimpleNamespace(mkstemp=readable_file), 0, "backup readable by others"
        ),
    },
    logs_count_up_to_their_first_gap: {
        "AppliesAcrossGaps": Ablation(
            "A survivor's log is applied only up to its first gap", [disk], "_apply_log", apply_across_gaps, 0, "applied after a gap"
        ),
    },
    two_clusters_are_not_merged: {
        "MergesAnyClusters": Ablation(
            "Merged backups must come from one cluster", [merging], "_check_related", lambda *_: None, 0, "two clusters merged"
        ),
    },
    users_are_saved_on_request: {
        "NodeGivesUsers": Ablation(
            "`--without-users` omits users from online backups", [taking], "ACCESS_GROUP", None, 0, "users in the backup of a node"
        ),
        "DiskGivesUsers": Ablation(
            "`--without-users` omits users from offline backups", [disk], "ACCESS_GROUP", None, 0, "users in the backup of a disk"
        ),
    },
    merging_takes_the_furthest: {
        "MergesByIndexAlone": Ablation(
            "`merge` prefers the highest term for each group", [merging], "_choose", choose_by("index"), 1, "merged backup lacks a write"
        ),
        "MergesByTermAlone": Ablation(
            "`merge` breaks ties by the highest index", [merging], "_choose", choose_by("term"), 1, "merged backup lacks a write"
        ),
        "RepairsSurvivor": Ablation(
            "A backup never modifies a survivor's disk", [disk], "ReadOnlyFiles", RealFiles, 0, "disk changed by its backup"
        ),
    },
}
