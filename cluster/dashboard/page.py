"""Renders the page: can the cluster write, how many more nodes may fail, and what an operator should look at."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from markupsafe import Markup

from quorate.cluster.cli.output import duration
from quorate.cluster.cli.overview import NodeView, View, low_disks, other_groups, sentence, spare
from quorate.cluster.runtime.services import Fact
from quorate.cluster.verify.report import templating

PACKAGE = "quorate.cluster.dashboard"
DISK_FREE_MIN = 1 << 30
BACKUP_AGE_MS_MAX = 26 * 3_600_000
"""A daily backup is overdue then."""
SYNC_US_MAX = 100_000
"""A sync that takes so long delays every write; a little more, and leaders change."""


class Row(NamedTuple):
    """One node, in words."""

    name: str
    role: str
    kind: str
    """"leader", "wrong" or empty: its colour."""
    lag: str
    disk: str
    sync: str
    uptime: str
    release: str
    client: str


def render(view: View, facts: Iterable[Fact], *, node: str, unix_ms: int, notice: str = "") -> str:
    """`node` tells it, at that time. `notice`: why it knows no other."""
    style = templating.source("style.css") + templating.source("dashboard.css", PACKAGE)
    script = templating.source("dashboard.js", PACKAGE)
    left = spare(view)
    leader = view.leader
    since_ms = leader.group.leadership_ms if leader is not None and leader.group is not None else 0
    return (
        templating.environment(PACKAGE)
        .get_template("dashboard.html")
        .render(
            style=Markup(style),
            script=Markup(script),
            policy=f"{templating.policy(style, script)}; connect-src 'self'",
            cluster=next((each.reported.cluster for each in view.nodes if each.reported), ""),
            node=node,
            notice=notice,
            can_write=left is not None and left >= 0 and not view.refuses_writes,
            spare=left,
            leader=leader.name if leader is not None else "",
            since=duration(since_ms),
            state=sentence(view) if view.nodes else "",
            groups=other_groups(view),
            rows=[_row(view, each) for each in view.nodes],
            alarms=list(_alarms(view)),
            facts=_by_subject(view, [_last_backup(view, unix_ms), *facts]),
            now=datetime.fromtimestamp(unix_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
        )
    )


def _by_subject(view: View, own: Iterable[Fact]) -> dict[str, list[Fact]]:
    """With those that each node tells of itself; what several say stands once."""
    told = (Fact(fact.what, fact.how, fact.is_alarming) for node in view.nodes if node.reported for fact in node.reported.facts)
    subjects: dict[str, list[Fact]] = {}
    for fact in dict.fromkeys([*own, *told]):
        subjects.setdefault(fact.what, []).append(fact)
    return subjects


def _last_backup(view: View, unix_ms: int) -> Fact:
    if not view.last_backup_unix_ms:
        return Fact("Last backup", "none is known", is_alarming=True)
    age_ms = max(0, unix_ms - view.last_backup_unix_ms)
    return Fact("Last backup", f"{duration(age_ms)} ago", is_alarming=age_ms > BACKUP_AGE_MS_MAX)


def _row(view: View, node: NodeView) -> Row:
    role, reported = view.role(node), node.reported
    if reported is None:
        return Row(node.name, role, "wrong", "", "", "", "", "", node.client)
    kind = "leader" if node is view.leader else "" if role in ("follower", "learner") else "wrong"
    sync = f"≤ {reported.sync_p99_us / 1_000:g} ms" if reported.sync_p99_us else ""
    disk = f"{reported.disk_free_bytes / (1 << 30):,.1f} GiB" if reported.disk_free_bytes else ""
    return Row(node.name, role, kind, f"{view.lag(node):,}", disk, sync, duration(reported.uptime_ms), reported.version, node.client)


def _alarms(view: View) -> Iterator[str]:
    """What one node says, and the sentence about the whole does not."""
    yield from low_disks(view)
    for node in view.nodes:
        reported = node.reported
        if reported is None:
            continue
        if reported.ready_detail:
            yield f"{node.name} is not ready: {reported.ready_detail}"
        if 0 < reported.disk_free_bytes < DISK_FREE_MIN and not reported.is_low_on_disk:
            yield f"{node.name} has {reported.disk_free_bytes >> 20:,} MiB left on its disk"
        if reported.sync_p99_us > SYNC_US_MAX:
            yield f"the disk of {node.name} is slow: one write in a hundred took over {SYNC_US_MAX // 1_000} ms in the last minute"
    releases = {node.reported.version for node in view.nodes if node.reported}
    if len(releases) > 1:
        yield f"the nodes run different releases: {', '.join(sorted(releases))}"
