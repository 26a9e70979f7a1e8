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
        "BacksUpAtOnce": Ablation([BackupService], "_begin", begin_at_once, 1, "backup lacks a write"),
        "BacksUpNewestValues": Ablation([FrozenView], "pairs", newest_pairs, 2, "inconsistent backup"),
    },
    damaged_backups_are_refused: {
        "NoEndMark": Ablation([BackupReader], "_frame", frame_or_end, 0, "truncated backup accepted"),
        "NoChecksums": Ablation([backups], "_checksum", lambda *_: 0, 0, "changed backup accepted"),
        "ChecksumsNotChained": Ablation(
            [backups], "_checksum", lambda kind, body, before: _checksum(kind, body, 0), 0, "incomplete backup accepted"
        ),
        "RebuiltStateUnchecked": Ablation([verification], "_verify_group", verify_without_comparing, 0, "wrong state verified"),
        "ReadsNewerFormat": Ablation([backups], "FORMAT", NEXT_FORMAT, 0, "newer backup accepted"),
    },
    only_whole_files_get_their_name: {
        "WritesInPlace": Ablation([files], "new_file", lambda path: path.open("xb"), 0, "partial backup published"),
        "ReplacesFiles": Ablation([files], "_publish", os.replace, 0, "file replaced"),
        "NoSync": Ablation([files], "sync_file", lambda _: None, 0, "backup not synced"),
        "ReadableBackup": Ablation([files], "tempfile", SimpleNamespace(mkstemp=readable_file), 0, "backup readable by others"),
    },
    logs_count_up_to_their_first_gap: {
        "AppliesAcrossGaps": Ablation([disk], "_apply_log", apply_across_gaps, 0, "applied after a gap"),
    },
    two_clusters_are_not_merged: {
        "MergesAnyClusters": Ablation([merging], "_check_related", lambda *_: None, 0, "two clusters merged"),
    },
    users_are_saved_on_request: {
        "NodeGivesUsers": Ablation([taking], "ACCESS_GROUP", None, 0, "users in the backup of a node"),
        "DiskGivesUsers": Ablation([disk], "ACCESS_GROUP", None, 0, "users in the backup of a disk"),
    },
    merging_takes_the_furthest: {
        "MergesByIndexAlone": Ablation([merging], "_choose", choose_by("index"), 1, "merged backup lacks a write"),
        "MergesByTermAlone": Ablation([merging], "_choose", choose_by("term"), 1, "merged backup lacks a write"),
        "RepairsSurvivor": Ablation([disk], "ReadOnlyFiles", RealFiles, 0, "disk changed by its backup"),
    },
}
