"""`quorate status`, and the table of nodes that `quorate up` shows too.

Everything shown was just reported by the node itself, or is known of its process; nothing is guessed. The leader is the node that says so
in the highest term."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli import invocation, output
from quorate.cli.exits import Exit, ExitWith
from quorate.cli.options import DataOption, EndpointsOption, JsonOption
from quorate.cli.output import Column, Json
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.wire.tcp import join_address
from quorate.errors import BadRequest, Forbidden, QuorateError

if TYPE_CHECKING:
    from rich.console import RenderableType

    from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeStatus
    from quorate.cluster.local.directory import ClusterRecord
    from quorate.cluster.security.tls.credentials import Credentials

ASK_S = 1.0
"""The timeout of each node; all are asked at once."""
REFRESH_S = 0.5
SETTLED_WITHIN_S, SETTLING_POLL_S = 2.0, 0.02
ENDPOINTS_MAX = 64
LAG_MAX = 1_000
"""A voter that does not report whether it has caught up counts unless it is further behind the leader than this."""
GROUPS_SHOWN = 8
"""Of each leader's; `--json` has all."""

COLUMNS = (
    Column("NODE"),
    Column("ROLE"),
    Column("TERM", number=True),
    Column("COMMIT", number=True),
    Column("APPLIED", number=True),
    Column("LAG", number=True),
    Column("KEYS", number=True),
    Column("UPTIME", number=True),
    Column("CLIENT"),
)
LOG_SHIPPING = "logship"
BY_HAND = "Nobody is elected: let the primary come back, or see `quorate member promote-by-hand --help`."
STYLES = {"leader": "bold green", "follower": "", "learner": "cyan", "candidate": "yellow", "starting": "yellow", "paused": "magenta"}
TROUBLE_STYLE = "red"


@dataclass(slots=True)
class NodeView:
    """One node as the command sees it."""

    name: str
    client: str
    reported: "NodeStatus | None"
    problem: str = ""
    """Why it did not answer: down, paused, no answer ..."""
    group_name: str = DEFAULT_GROUP
    """The group that is shown."""
    refusal: QuorateError | None = None

    @property
    def group(self) -> "GroupStatus | None":
        return self.reported.groups.get(self.group_name) if self.reported else None

    @property
    def role(self) -> str:
        if self.reported is None:
            return self.problem
        return self.group.role if self.group and self.group.role else "starting"

    @property
    def leads(self) -> bool:
        return self.group is not None and self.group.role == "leader"


@dataclass(slots=True)
class View:
    """All nodes at one moment."""

    nodes: list[NodeView]
    is_local: bool

    @property
    def leader(self) -> NodeView | None:
        leading = [node for node in self.nodes if node.leads]
        return max(leading, key=lambda node: node.group.term if node.group else 0, default=None)

    @property
    def answering(self) -> int:
        return sum(node.reported is not None for node in self.nodes)

    @property
    def commit(self) -> int:
        return max((node.group.commit for node in self.nodes if node.group), default=0)

    @property
    def members(self) -> "dict[str, MemberStatus]":
        """As the leader knows them; none without a leader."""
        leader = self.leader
        return {member.name: member for member in leader.group.members} if leader and leader.group else {}

    @property
    def refuses_writes(self) -> bool:
        leader = self.leader
        return bool(leader and leader.group and leader.group.refuses_writes)

    @property
    def last_backup_unix_ms(self) -> int:
        return max((node.reported.last_backup_unix_ms for node in self.nodes if node.reported), default=0)

    def lag(self, node: NodeView) -> int:
        """Entries that are committed and not yet applied there."""
        return max(0, self.commit - node.group.applied) if node.group else 0

    @property
    def behind(self) -> dict[str, int]:
        """Voters that answer but do not count because they have not caught up, with the entries that they lack in those groups."""
        voters = {name: member for name, member in self.members.items() if member.voter}
        behind: dict[str, int] = {}
        for node in self.nodes:
            if node.name not in voters or node.reported is None or node.role == "failed" or self.lost_disk(node):
                continue
            groups = node.reported.groups
            if lagging := [name for name, group in groups.items() if group.caught_up is False and self._is_led(name)]:
                behind[node.name] = sum(self._commit_of(name) - groups[name].applied for name in lagging)
            elif not node.leads and (lag := self.lag(node)):
                is_unreported = node.group is not None and node.group.caught_up is None
                if voters[node.name].caught_up is False or (is_unreported and lag > LAG_MAX):
                    behind[node.name] = lag
        return {name: lag for name, lag in behind.items() if lag > 0}

    def _copies(self, group: str) -> "list[GroupStatus]":
        return [node.reported.groups[group] for node in self.nodes if node.reported and group in node.reported.groups]

    def _is_led(self, group: str) -> bool:
        return any(copy.role == "leader" for copy in self._copies(group))

    def _commit_of(self, group: str) -> int:
        return max(copy.commit for copy in self._copies(group))

    def role(self, node: NodeView) -> str:
        """A node that the leader does not count reports itself as `learner`: the leader's view decides."""
        members = self.members
        if node.reported is None or not members:
            return node.role
        if node.name not in members:
            return "no member"
        return "other disk" if self.lost_disk(node) else node.role

    def lost_disk(self, node: NodeView) -> bool:
        """It runs with another disk than the cluster knows, so it must not vote."""
        member = self.members.get(node.name)
        return bool(node.reported and member and member.storage and node.reported.storage and member.storage != node.reported.storage)


def view_endpoints(endpoints: Sequence[str], credentials: "Credentials | None" = None) -> View:
    """Ask the nodes at these addresses, and the members that they name."""
    asked: dict[str, NodeView] = {}
    names: dict[str, str] = {}
    waiting = list(dict.fromkeys(endpoints))
    while waiting and len(asked) < ENDPOINTS_MAX:
        with ThreadPoolExecutor(max_workers=len(waiting)) as asking:
            for view in asking.map(partial(_ask, credentials), waiting):
                asked[view.client] = view
        known = {view.reported.client_address for view in asked.values() if view.reported}
        members = [member for view in asked.values() if view.group for member in view.group.members]
        names.update({member.client_address: member.name for member in members})
        waiting = [address for address in names if address and address not in asked and address not in known]
    for view in asked.values():
        view.name = view.reported.node if view.reported else names.get(view.client, "?")
    # A node may appear under two addresses: the one it was asked at, and the one it advertises.
    by_name = {
        view.name if view.name != "?" else view.client: view for view in sorted(asked.values(), key=lambda view: view.reported is not None)
    }
    return View(sorted(by_name.values(), key=lambda view: view.name), is_local=False)


def _ask(credentials: "Credentials | None", address: str) -> NodeView:
    from quorate.cluster.local.probe import status

    try:
        return NodeView("?", address, status(address, timeout_s=ASK_S, credentials=credentials))
    except (Forbidden, BadRequest) as error:
        return NodeView("?", address, None, "refuses this user", refusal=error)
    except QuorateError as error:
        return NodeView("?", address, None, _short(error.message, address))


def _short(message: str, address: str) -> str:
    for words, short in (("refuses", "down"), ("no answer", "no answer"), ("closed the connection without", "closes the connection")):
        if words in message:
            return short
    return message.replace(address, "").strip(": ")


def view_local(record: "ClusterRecord", credentials: "Credentials | None" = None) -> View:
    """Ask the nodes of a local cluster, and look at their processes. A node that was taken out is shown while it runs."""
    nodes = {name: node for name, node in record.nodes.items() if node.running or not node.removed}
    with ThreadPoolExecutor(max_workers=max(1, len(nodes))) as asking:
        views = list(asking.map(partial(_ask, credentials or record.credentials), [node.client for node in nodes.values()]))
    for view, (name, node) in zip(views, nodes.items()):
        view.name = name
        if view.reported is None:
            view.problem = "paused" if node.paused else ("starting" if view.problem == "down" else view.problem) if node.running else "down"
        elif view.reported.node != name:
            view.reported, view.problem = None, "port taken by another process"
    return View(views, is_local=True)


def view_started(record: "ClusterRecord") -> View:
    """The same of a cluster that has just become ready: its leader's first entries may still be on their way to the others."""
    deadline = time.monotonic() + SETTLED_WITHIN_S
    while (view := view_local(record)).behind and time.monotonic() < deadline:
        time.sleep(SETTLING_POLL_S)
    return view


def rows(view: View) -> tuple[list[list[str]], list[str]]:
    """Cells and a style per row."""
    cells, styles = [], []
    for node in view.nodes:
        group = node.group
        numbers = [""] * 6
        if node.reported and group:
            numbers = [
                *map(str, (group.term, group.commit, group.applied, view.lag(node), group.keys)),
                output.duration(node.reported.uptime_ms),
            ]
        role = view.role(node)
        cells.append([node.name, role, *numbers, node.client])
        styles.append(STYLES.get(role, TROUBLE_STYLE))
    return cells, styles


def spare(view: View) -> int | None:
    """How many more voters may fail; negative if too few are left, None without a leader."""
    if view.leader is None:
        return None
    voters = [member.name for member in view.members.values() if member.voter]
    if _ships_its_log(view.leader):
        return len(voters) - 1
    counting = _counting(view)
    return sum(name in counting for name in voters) - (len(voters) // 2 + 1)


def _counting(view: View) -> set[str]:
    """Nodes that answer, and take part with the disk that the cluster knows."""
    left_out = {*(node.name for node in view.nodes if view.lost_disk(node) or node.role == "failed"), *view.behind}
    return {node.name for node in view.nodes if node.reported is not None and node.name not in left_out}


def sentence(view: View) -> str:
    """The state in words, and what to do about it."""
    leader = view.leader
    total = len(view.nodes)
    if leader is None or leader.group is None:
        answer = f"{'node' if total == 1 else 'nodes'} {'answers' if view.answering == 1 else 'answer'}"
        by_hand = f"{BY_HAND} " if any(_ships_its_log(node) for node in view.nodes) else ""
        return f"No leader: {view.answering} of {total} {answer}. {by_hand}{_remedy(view)}"
    members = view.members
    voters = [member.name for member in members.values() if member.voter]
    lost = [node.name for node in view.nodes if view.lost_disk(node)]
    stopped = [node.name for node in view.nodes if node.role == "failed"]
    behind = view.behind
    counting = _counting(view)
    alive = sum(name in counting for name in voters)
    left = alive - (len(voters) // 2 + 1)
    text = f"{leader.name} leads; {alive} of {len(voters)} voters answer"
    if learners := [member.name for member in members.values() if not member.voter]:
        text += f", learners: {', '.join(learners)}"
    if _ships_its_log(leader):
        text += f"; it needs none of them, and with it acknowledged writes may be lost ({LOG_SHIPPING})."
    else:
        text += f"; {left} more may fail." if left >= 0 else "; too few to commit anything."
    if lost:
        text += f" {lost[0]} came back with another disk: `quorate member replace {lost[0]}`."
    for name in stopped:
        text += f" {name} answers, but no longer takes part: {f'`quorate start {name}` restarts it' if view.is_local else 'restart it'}."
    for name, lag in behind.items():
        text += f" {name} answers, but is {lag:,} entries behind, and does not count until it has caught up."
    if outside := [node.name for node in view.nodes if members and node.name not in members and node.reported]:
        text += f" No member: {', '.join(outside)} (`quorate member add {outside[0]}{_where(view, outside[0])}`)."
    return f"{text} {_remedy(view)}" if any(node.reported is None for node in view.nodes) else text


def _ships_its_log(node: NodeView) -> bool:
    return node.reported is not None and node.reported.engine == LOG_SHIPPING


def other_groups(view: View) -> str:
    """The leader of each group, in a line; empty if there is only one. Those of services are left out: `--group NAME` shows one."""
    leaders: dict[str, tuple[int, str]] = {}
    for node in view.nodes:
        for name, group in (node.reported.groups if node.reported else {}).items():
            if name.startswith(OWN_GROUP):
                continue
            mine = (group.term, node.name) if group.role == "leader" else (0, "")
            leaders[name] = max(leaders.get(name, (0, "")), mine)
    if len(leaders) < 2:
        return ""
    led: dict[str, list[str]] = {}
    for name, (_, leader) in sorted(leaders.items()):
        led.setdefault(leader, []).append(name)
    parts = [f"{leader} leads {_some(names)}" for leader, names in sorted(led.items()) if leader]
    if "" in led:
        parts.append(f"nobody leads {_some(led[''])}")
    lacking = [node for node in view.nodes if node.reported and node.reported.unknown_groups]
    lacks = "".join(
        f" {node.name} does not host {_some(node.reported.unknown_groups)}: name them in its configuration and restart it."
        for node in lacking
        if node.reported
    )
    return f"{len(leaders)} groups: {'; '.join(parts)}.{lacks}"


def _some(names: Sequence[str]) -> str:
    """The first few of them."""
    return ", ".join(names) if len(names) <= GROUPS_SHOWN else f"{', '.join(names[:GROUPS_SHOWN])} and {len(names) - GROUPS_SHOWN} more"


def _where(view: View, name: str) -> str:
    """The option with which a command finds that node: none on this machine, its address elsewhere."""
    return "" if view.is_local else next(f" --client {node.client}" for node in view.nodes if node.name == name)


def low_disks(view: View) -> Iterator[str]:
    """A sentence for each node that is low on disk, and one if writes are refused for it."""
    for node in view.nodes:
        if node.reported and node.reported.is_low_on_disk:
            yield f"{node.name} is low on disk: {node.reported.disk_free_bytes >> 20:,} MiB are free for {node.reported.data_directory}."
    if view.refuses_writes:
        yield "A majority is low on disk: new data is refused until there is room; reads and deletes go on."


def _store_size(view: View) -> Iterator[str]:
    """Yields a sentence about the store and its quota, once the store takes half of it."""
    reported = view.leader.reported if view.leader is not None else None
    if reported is not None and 0 < reported.quota_bytes <= 2 * reported.store_bytes:
        size = f"{reported.store_bytes / (1 << 20):,.1f} of {reported.quota_bytes >> 20:,} MiB"
        if reported.is_over_quota:
            yield f"The storage quota of {reported.quota_node} is exceeded ({size}): writes that add data are refused; deletes continue."
        else:
            yield f"The store takes {size}."


def _remedy(view: View) -> str:
    down = [node.name for node in view.nodes if node.problem == "down"]
    paused = [node.name for node in view.nodes if node.problem == "paused"]
    if view.is_local and len(down) == len(view.nodes):
        return "Start them with `quorate up`."
    if view.is_local and down:
        return f"Start with `quorate start {' '.join(down)}`."
    if view.is_local and paused:
        return f"Let it go on with `quorate kill {paused[0]} --signal CONT`."
    if view.is_local and view.answering < len(view.nodes):
        return "`quorate logs` shows what they say."
    silent = [f"{node.name} {node.client}" if node.name != "?" else node.client for node in view.nodes if node.reported is None]
    if silent:
        return f"Start or check {', '.join(silent)}."
    where = "`quorate logs` shows more" if view.is_local else "look at the nodes' logs"
    waiting = next((node for node in view.nodes if node.reported is not None and node.reported.ready_detail), None)
    reason = f"{waiting.name} says: {waiting.reported.ready_detail}. " if waiting is not None and waiting.reported is not None else ""
    return f"{reason}An election takes about a second; if this stays, {where}."


def as_json(view: View) -> dict[str, Json]:
    nodes: list[Json] = []
    for node in view.nodes:
        reported: Mapping[str, Json] = asdict(node.reported) if node.reported else {}
        nodes.append({"node": node.name, "client": node.client, "answers": node.reported is not None, "problem": node.problem, **reported})
    return {"leader": view.leader.name if view.leader else None, "answering": view.answering, "nodes": nodes}


def renderable(view: View, heading: str, footer: str) -> "RenderableType":
    """For a live display."""
    from rich.console import Group
    from rich.text import Text

    reported = "\n".join(_lines(view))
    return Group(Text(heading, style="bold"), output.rich_table(COLUMNS, *rows(view)), Text(reported), Text(footer, style="dim"))


def show(view: View) -> None:
    cells, styles = rows(view)
    output.table(COLUMNS, cells, styles)
    for line in _lines(view):
        output.line(line)


def _lines(view: View) -> Iterator[str]:
    """Below the table."""
    yield sentence(view)
    if groups := other_groups(view):
        yield groups
    yield from low_disks(view)
    yield from _store_size(view)
    if view.last_backup_unix_ms:
        yield f"Last backup: {output.duration(max(0, int(time.time() * 1000) - view.last_backup_unix_ms))} ago."


def status(
    context: typer.Context,
    endpoints: EndpointsOption = None,
    data: DataOption = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Keep looking, twice a second, until Ctrl-C.")] = False,
    json: JsonOption = False,
) -> None:
    """Show every node, who leads, and whether the cluster can serve.

    Exit code 3 if nobody leads.

    Examples:

    - `quorate status`
    - `quorate status --watch`
    - `quorate status --endpoints 127.0.0.1:7001 --json`
    - `quorate --group orders status`
    """
    here = invocation.of(context)
    named = here.named_endpoints(endpoints, data)
    credentials = here.credentials(endpoints, data)

    def now() -> View:
        if named:
            from quorate.cluster.client.network import parse

            view = view_endpoints([join_address(*each) for each in parse(named, credentials)], credentials)
        else:
            from quorate.cluster.local.directory import Directory

            view = view_local(Directory(here.directory(data)).read(), credentials)
        if not view.answering and (refusals := [node.refusal for node in view.nodes if node.refusal]):
            raise refusals[0]
        for node in view.nodes:
            node.group_name = here.group or DEFAULT_GROUP
        return view

    if watch:
        with suppress(KeyboardInterrupt):  # Ctrl-C is the normal end
            _watch_json(now) if json else _watch(now)
        return
    view = now()
    if json:
        output.document(as_json(view))
    else:
        show(view)
    if view.leader is None:
        raise ExitWith(Exit.UNAVAILABLE)


def _watch(now: Callable[[], View]) -> None:
    from rich.live import Live

    with Live(renderable(now(), "", "Ctrl-C ends this view"), auto_refresh=False) as live:
        while True:
            time.sleep(REFRESH_S)
            live.update(renderable(now(), "", "Ctrl-C ends this view"), refresh=True)


def _watch_json(now: Callable[[], View]) -> None:
    while True:
        output.document(as_json(now()))
        time.sleep(REFRESH_S)


def add_to(app: typer.Typer) -> None:
    app.command("status", rich_help_panel="Local cluster")(status)
