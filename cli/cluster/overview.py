"""Implements `quorate status` and the table of nodes, which `quorate up` also shows."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.clock import sleep_blocking, unix_ms
from quorate.cluster.founding import founding_problem
from quorate.cluster.overview.diagnosis import describe_faults, describe_state, link_alarms, low_disks, other_groups, spare, store_size
from quorate.cluster.overview.view import View
from quorate.cluster.replicated_log import DEFAULT_GROUP, OLDEST_PROTOCOL_VERSION, WAY_FORWARD
from quorate.units import format_duration

REFRESH_S = 0.5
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
STYLES = {"leader": "bold green", "follower": "", "learner": "cyan", "candidate": "yellow", "starting": "yellow", "paused": "magenta"}
TROUBLE_STYLE = "red"


def rows(view: View) -> tuple[list[list[str]], list[str]]:
    """Returns two lists with one item per table row: the row's cells and the row's style."""
    cells, styles = [], []
    for node in view.nodes:
        group = node.group
        numbers = [""] * 6
        if node.reported and group:
            numbers = [
                *map(str, (group.term, group.commit, group.applied, view.lag(node), group.keys)),
                format_duration(node.reported.uptime_ms),
            ]
        role = view.role(node)
        cells.append([node.name, role, *numbers, node.client])
        styles.append(STYLES.get(role, TROUBLE_STYLE))
    return cells, styles


def as_json(view: View) -> dict[str, Json]:
    nodes: list[Json] = []
    for node in view.nodes:
        reported: Mapping[str, Json] = asdict(node.reported) if node.reported else {}
        reachability: Mapping[str, Json] = {"answers": node.reported is not None, "relayed": node.is_relayed, "problem": node.problem}
        nodes.append({"node": node.name, "client": node.client, **reachability, **reported})
    return {
        "leader": view.leader.name if view.leader else None,
        "answering": view.answering,
        "spare_voters": spare(view),
        "broken_links": [{"nodes": list(link), "problems": list(problems)} for link, problems in view.broken_links.items()],
        "engine": view.engine or None,
        "faults": asdict(faults) if (faults := view.faults) else None,
        "nodes": nodes,
    }


def renderable(view: View, heading: str, footer: str, addressed: Callable[[str], str] = str, notes: Iterable[str] = ()) -> output.LiveView:
    """Returns the status for a live view."""
    reported = addressed("\n".join(_lines(view, notes)))
    return output.styled(heading, "bold"), output.rich_table(COLUMNS, *rows(view)), output.styled(reported), output.styled(footer, "dim")


def show(view: View, addressed: Callable[[str], str] = str, notes: Iterable[str] = ()) -> None:
    cells, styles = rows(view)
    output.table(COLUMNS, cells, styles)
    for line in _lines(view, notes):
        output.line(addressed(line))


def builds(view: View) -> Iterator[str]:
    """Yields a line with the build of the nodes that report one. The line names the nodes unless all that answer run the same build."""
    names: dict[str, list[str]] = {}
    for node in view.nodes:
        if node.reported:
            names.setdefault(node.reported.build, []).append(node.name)
    if len(names) > 1:
        yield "Build: " + "; ".join(f"{build or 'not reported'} on {', '.join(nodes)}" for build, nodes in names.items()) + "."
    elif any(names):
        yield f"Build: {next(iter(names))}."


def _lines(view: View, notes: Iterable[str]) -> Iterator[str]:
    """Yields the summary lines that are printed below the table. The `notes` follow the engine."""
    if view.engine:
        yield f"Engine: {view.engine}."
    yield from notes
    yield describe_state(view)
    yield from describe_faults(view)
    if groups := other_groups(view):
        yield groups
    yield from low_disks(view)
    yield from store_size(view)
    if any(node.reported and node.reported.ready and not node.reported.upgrade_finished for node in view.nodes):
        yield "An upgrade is not finished, so the cluster still behaves like the earlier release. See `quorate upgrade status`."
    if too_old := [node.name for node in view.nodes if node.reported and 0 < node.reported.protocol < OLDEST_PROTOCOL_VERSION]:
        yield f"This release cannot work with the release of {', '.join(too_old)}: {WAY_FORWARD}."
    if view.last_backup_unix_ms:
        yield f"Last backup: {format_duration(max(0, unix_ms() - view.last_backup_unix_ms))} ago."
    for text in link_alarms(view):
        yield f"Alarm: {text}"
    for node in view.nodes:
        for alarm in node.reported.alarms if node.reported else ():
            yield f"Alarm on {node.name}: {alarm.text}"
        if node.reported and (problem := founding_problem(node.name, node.reported.founder_count, len(view.members))):
            yield f"Alarm: {problem}"


@common_options(timeout=None)
def status(
    invocation: Invocation,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh twice a second until Ctrl-C.")] = False,
) -> None:
    """Show every node, the leader, and whether the cluster can serve requests.

    Exits with code 3 if no leader can be reached, directly or through another node.

    Examples:

    - `quorate status`
    - `quorate status --watch`
    - `quorate --compose status`
    - `quorate status --endpoints 127.0.0.1:7001 --json`
    - `quorate --group orders status`
    """
    credentials, group = invocation.credentials(), invocation.group or DEFAULT_GROUP

    def now() -> View:
        view = invocation.view(credentials)
        if not view.answering and (refusals := [node.refusal for node in view.nodes if node.refusal]):
            raise refusals[0]
        return view.of_group(group)

    if watch:
        with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
            _watch_json(now) if invocation.json else _watch(now, invocation.addressed)
        return
    view = now()
    if invocation.json:
        output.document(as_json(view))
    else:
        show(view, invocation.addressed, builds(view))
    if not view.answering and (hint := invocation.stale_endpoints_hint()):
        output.error_line(f"warning: {hint}")
    if view.leader is None:
        raise ExitWith(Exit.UNAVAILABLE)


def _watch(now: Callable[[], View], addressed: Callable[[str], str]) -> None:
    with output.live() as update:
        while True:
            view = now()
            update(renderable(view, "", "Press Ctrl-C to exit", addressed, builds(view)))
            sleep_blocking(REFRESH_S)


def _watch_json(now: Callable[[], View]) -> None:
    while True:
        output.document(as_json(now()))
        sleep_blocking(REFRESH_S)


def add_to(app: typer.Typer) -> None:
    app.command("status", rich_help_panel="Local cluster")(status)
