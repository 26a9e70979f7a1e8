"""Rescues a cluster's data from data directories that may be damaged, set aside, or copied at different moments, and writes a backup.

Invariant: the directories are only read, and the result lists a loss unless it provably has every write that was acknowledged before the
directories were stopped or copied. The proof is an intact directory of a majority of each group's voters.
"""

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from io import BytesIO

from quorate.cluster.backup.combining import CombinedLog, combine
from quorate.cluster.backup.contents import BackupContents
from quorate.cluster.backup.copies import DirectoryCopy, Source
from quorate.cluster.backup.disk import ReplayingWriter, backup_order
from quorate.cluster.backup.merging import UnrelatedBackups
from quorate.cluster.config.settings import UNSAFE, NodeConfig
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.backups import GroupHeader
from quorate.cluster.storage.directory import EMBEDDED, Identity, lock_directory
from quorate.cluster.storage.errors import WrongDirectory
from quorate.cluster.storage.high_water import has_forked, includes
from quorate.protocols.core import Configuration, Kind
from quorate.protocols.core.values import original

RUNNING_ATTEMPTS_MAX = 20
"""How often the files of a running node are read. An attempt fails only if the node overtakes the reader or deletes a file under it."""


@dataclass(frozen=True, slots=True)
class RescuedGroup:
    """One group of the result, and the names of the directories that it comes from."""

    header: GroupHeader
    sources: list[str]
    members: Configuration


@dataclass(slots=True)
class Rescue:
    """What the directories hold, and what was rescued from them."""

    identity: Identity
    copies: list[DirectoryCopy]
    groups: list[RescuedGroup] = field(default_factory=list)
    contents: BackupContents = field(default_factory=BackupContents)
    losses: list[str] = field(default_factory=list)
    """A sentence for each reason why acknowledged writes are or may be missing."""

    @property
    def is_single_node(self) -> bool:
        return all(len(group.members.members) <= 1 for group in self.groups)


def rescue(
    sources: Sequence[Source], write: Callable[[bytes], object], config: NodeConfig | None, *, taken_unix_ms: int, with_users: bool = True
) -> Rescue:
    """Writes a backup of what can be rescued from stopped nodes, including the files that they have set aside.

    `config` specifies the state machines, as in `take_from_disk`. Raises `WrongDirectory` if nothing is readable, `UnrelatedBackups` if
    the directories belong to different clusters, and `DirectoryInUse` if a node is running.
    """
    copies: dict[tuple[str, str], DirectoryCopy] = {}
    with ExitStack() as locks:
        for given in map(_absolute, sources):
            if not any(given.below(name).exists for name in ("identity.json", "wal", "snapshots", "damaged")):
                raise WrongDirectory(f"{given} is not the data directory of a node; specify the directory that contains `wal`")
            locks.callback(lock_directory(given.files, given.path))
            for source in (given, *(given.below("damaged", name) for name in given.below("damaged").names() if name.isdecimal())):
                copy = copies[source.path, str(source)] = DirectoryCopy(source)
                if os.path.basename(os.path.dirname(source.path)) == "damaged":
                    copy.problems.append("its node has set it aside")
        return _write(list(copies.values()), write, config, taken_unix_ms, with_users)


def take_from_single(source: Source, config: NodeConfig | None, *, taken_unix_ms: int, with_users: bool = True) -> tuple[bytes, Rescue]:
    """Returns a backup of an embedded or single node, with every write that was acknowledged before the call. The node may be running.

    The log only grows, so files that pass all checks show the state at one moment, as after a crash. The caller checks
    `Rescue.is_single_node`, because a member of a larger cluster may lack writes.
    """
    problem = "a snapshot was replaced while it was read"
    for _ in range(RUNNING_ATTEMPTS_MAX):
        copy, backup = DirectoryCopy(_absolute(source)), BytesIO()
        if copy.problems:
            problem = copy.problems[0]
            continue
        with suppress(FileNotFoundError):
            found = _write([copy], backup.write, config, taken_unix_ms, with_users)
            return backup.getvalue(), found
    raise WrongDirectory(f"{source} cannot be used as it is: {problem}. With its node stopped, `quorate recover {source}` rescues the data")


def _absolute(source: Source) -> Source:
    return replace(source, path=os.path.abspath(source.path), label=str(source))


def _write(
    copies: list[DirectoryCopy], write: Callable[[bytes], object], config: NodeConfig | None, unix_ms: int, with_users: bool
) -> Rescue:
    holding = [copy for copy in copies if any(group.last_index for group in copy.groups.values())]
    if not holding:
        raise _nothing_readable(copies)
    found = Rescue(_identity(holding, config), copies)
    engine = found.identity.engine
    forks = dict(_compare_histories(copies))
    found.losses += dict.fromkeys(forks.values())
    holding.sort(key=lambda copy: bool(copy.problems))
    groups = backup_order({DEFAULT_GROUP}.union(*(copy.groups for copy in holding)), with_users)
    logs = {group: _best_log(group, holding, forks, engine) for group in groups}
    if not any(log.last_index for log in logs.values()):
        raise _nothing_readable(copies)
    backup = ReplayingWriter(write, found.identity, max(copy.directory.cluster_id for copy in holding), config, unix_ms)
    doubts: dict[str, list[str]] = {}
    for group, log in logs.items():
        header = backup.add(group, log.base.snapshot if log.base else None, log.base.read() if log.base else (), log.entries)
        members = _members(group, log, holding)
        found.groups.append(RescuedGroup(header, list(dict.fromkeys(str(copy.source) for copy in log.used)), members))
        if doubt := _doubt(group, log, members, holding, engine):
            doubts.setdefault(doubt, []).append(group)
    found.contents = backup.finish()
    found.losses += [f"{'Group' if len(groups) == 1 else 'Groups'} {', '.join(groups)}: {doubt}." for doubt, groups in doubts.items()]
    return found


def _best_log(group: str, copies: list[DirectoryCopy], forked: Collection[DirectoryCopy], engine: str) -> CombinedLog:
    # After a fork, equal terms no longer imply equal entries, so such a directory is not combined with any other.
    choices = [[copy for copy in copies if copy not in forked], *([copy] for copy in forked)]
    logs = [combine(group, choice, engine) for choice in choices]
    if len(intact := [copy for copy in copies if not copy.problems]) < len(copies):
        # A damaged directory can have leftover snapshots of another history, so it is used only if it adds something.
        proven = combine(group, intact, engine)
        if not _doubt(group, proven, _members(group, proven, intact), intact, engine):
            logs.insert(0, proven)
    return max(logs, key=lambda log: log.rank)


def _nothing_readable(copies: list[DirectoryCopy]) -> WrongDirectory:
    for copy in copies:
        if (restored := copy.source.below("restored.backup")).exists:
            return WrongDirectory(f"{copy.source} was restored but has not been used yet; start its node, or restore {restored} elsewhere")
    found = "; ".join(f"{copy.source}: {', '.join(copy.problems) or 'its log is empty'}" for copy in copies)
    return WrongDirectory(
        f"no data can be rescued ({found}). Add the directories of other nodes, or restore a backup with `quorate restore`"
    )


def _identity(copies: list[DirectoryCopy], config: NodeConfig | None) -> Identity:
    """Returns the identity of the first directory that has one. Raises `UnrelatedBackups` unless all belong to one cluster."""
    names = {f"{copy.identity.cluster} ({copy.identity.engine})": copy.source for copy in copies if copy.identity}
    for clusters in (names, {copy.directory.cluster_id: copy.source for copy in copies if copy.directory.cluster_id}):
        if len(clusters) > 1:
            listed = ", and ".join(f"{source} belongs to cluster {name}" for name, source in clusters.items())
            raise UnrelatedBackups(f"{listed}; specify only directories of one cluster. Each restore creates a new cluster")
    for copy in copies:
        if copy.identity:
            return copy.identity
    if config is not None:
        return Identity(config.cluster, config.engine, config.node)
    if any(copy.directory.bootstrap and copy.directory.bootstrap.names == (EMBEDDED.node,) for copy in copies):
        return EMBEDDED
    raise WrongDirectory(
        "no directory has a readable identity.json, so the engine is unknown; specify a node's configuration with --config"
    )


def _compare_histories(copies: list[DirectoryCopy]) -> Iterator[tuple[DirectoryCopy, str]]:
    """Marks each directory that is older than another directory knows it to be, and yields a loss if such a copy has been in use."""
    for copy in copies:
        for other in copies:
            seen = other.directory.high_water.marks.get(copy.directory.storage)
            if other is copy or seen is None or includes(copy.history, seen):
                continue
            is_fork = has_forked(copy.history, seen)
            if not copy.problems:
                older = f"it is an older copy, because {other.source} knows of later writes"
                copy.problems.append(f"its history differs from the one that {other.source} knows" if is_fork else older)
            if is_fork:
                both = " and ".join(sorted([str(copy.source), str(other.source)]))
                yield copy, f"{both} have different histories, so the writes of one of them may be lost."
                break


def _members(group: str, log: CombinedLog, copies: list[DirectoryCopy]) -> Configuration:
    for entry in map(original, reversed(log.entries)):
        if entry.kind == Kind.CONFIGURATION:
            return Configuration.decode(entry.data, entry.index)
    if log.base is not None:
        return log.base.snapshot.configuration
    initial = [*(copy.directory.created_groups.get(group) for copy in copies), *(copy.directory.bootstrap for copy in copies)]
    return next((members for members in initial if members is not None), Configuration())


def _doubt(group: str, log: CombinedLog, members: Configuration, copies: list[DirectoryCopy], engine: str) -> str:
    """Returns the reason why the log might lack acknowledged writes, or an empty string if it has all of them."""
    if log.base is not None and log.base.is_suspect:
        return "the only snapshot is that of a diverged replica, so its data may be wrong"
    intact = [copy for copy in copies if not copy.problems]
    storage_ids = {copy.directory.storage for copy in intact}
    lacking = [member.name for member in members.members if member.voter and member.storage not in storage_ids]
    if 2 * len(lacking) < len(members.voters) and not (engine in UNSAFE and lacking):
        if log.base_index > _last_index(group, intact):
            return f"a snapshot in {log.used[0].source} is ahead of the intact directories, so they are old or it is from another history"
        return ""
    seen_index = _last_index(group, copies)
    if seen_index > log.last_index:
        return (
            f"log entries after {log.last_index} are lost ({seen_index - log.last_index} in all)" if log.last_index else "all data is lost"
        )
    return f"the latest writes may be lost, because there is no intact directory of {', '.join(lacking) or 'a majority'}"


def _last_index(group: str, copies: list[DirectoryCopy]) -> int:
    return max((copy.groups[group].last_index for copy in copies if group in copy.groups), default=0)
