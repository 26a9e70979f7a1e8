"""`quorate up` and `quorate down`: start and stop a cluster of real nodes on this machine.

When `quorate up` runs in the foreground, the nodes stop as soon as the command exits for any reason. With --detach, the nodes run until
`quorate down` stops them.
"""

import contextlib
import os
import shlex
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.cluster import local_settings, overview
from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Json
from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.overview.polling import view_local, view_started
from quorate.platforms import existing_signals
from quorate.text import counted, visible
lazy from quorate.cli.cluster.backup_contents import choice_of_users
lazy from quorate.cli.cluster.seeding import create_from
lazy from quorate.cluster.config.settings import UNSAFE
lazy from quorate.cluster.etcd.service import MISSING_EXTRA, has_extra
lazy from quorate.cluster.local import LocalCluster, NoLocalCluster
lazy from quorate.cluster.local.directory import Directory, checked_settings
lazy from quorate.cluster.security.tls.credentials import files_of
lazy from quorate.cluster.targets.records import LocalError
lazy from quorate.inputs.values import merged

NODES_DEFAULT = 3
ENGINE_DEFAULT = "raft"
DOWN_TIMEOUT_S = 30.0
"""How long to wait for another `quorate up` process to stop its nodes and exit."""
POLL_S = 0.05
ENGINE_HELP = (
    "The consensus engine of a new cluster: raft, zab, kraft, multipaxos or fastpaxos. logship is also accepted, but it is not "
    "a consensus engine and can lose acknowledged writes.  [default: raft]"
)
STOP_SIGNALS = existing_signals("SIGINT", "SIGTERM", "SIGHUP")


class _StopRequested(BaseException):
    """Raised when a signal asks the process to exit. This class does not derive from `Exception`, so `except Exception` does
    not catch it.
    """


@common_options(endpoints=False, compose=False, timeout=None)
def up(
    invocation: Invocation,
    nodes: Annotated[
        int | None,
        typer.Option("--nodes", "-n", min=1, max=15, help="The number of nodes in a new cluster.  [default: 3]", show_default=False),
    ] = None,
    engine: Annotated[
        str | None,
        typer.Option("--engine", case_sensitive=False, help=ENGINE_HELP, show_default=False),
    ] = None,
    detach: Annotated[bool, typer.Option("--detach", help="Leave the nodes running and return once they are ready.")] = False,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="NAME=VALUE", help="A setting to keep for every node, such as `timing.lease_ms=200`."),
    ] = None,
    groups: Annotated[
        str | None,
        typer.Option(
            "--groups",
            metavar="NAMES|N",
            help="Additional replication groups, given as names (`orders,users`) or as a count (which creates g1, g2, ...).",
            show_default=False,
        ),
    ] = None,
    proxy: Annotated[
        bool, typer.Option("--proxy", help="Route the traffic between the nodes of a new cluster through a fault proxy.")
    ] = False,
    tls: Annotated[
        bool, typer.Option("--tls", help="Create certificates, and require TLS and authentication. Commands run as the user `admin`.")
    ] = False,
    faults: Annotated[bool, typer.Option("--faults", help="Allow `quorate chaos` to inject disk and clock faults.")] = False,
    etcd: Annotated[bool, typer.Option("--etcd", help="Serve etcd's v3 API on a port of each node. Requires the `etcd` extra.")] = False,
    dtm: Annotated[bool, typer.Option("--dtm", help="Serve dtm's HTTP protocol on a port of each node.")] = False,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            metavar="PATH",
            help="Create the cluster from a backup, or move an embedded node's data directory into it. --nodes then defaults to 1.",
            show_default=False,
        ),
    ] = None,
    with_users: Annotated[bool, typer.Option("--with-users", help="With --from: restore the backup's users, even revoked ones.")] = False,
    without_users: Annotated[bool, typer.Option("--without-users", help="With --from: exclude users and roles.")] = False,
) -> None:
    """Start a cluster on this machine and show its live status.

    Ctrl-C stops the cluster. The data is kept, so running `quorate up` again resumes the same cluster. If some nodes are already running
    and healthy, only the remaining nodes are started. To change a setting, first stop the cluster with `quorate down`.

    Examples:

    - `quorate up`
    - `quorate up --nodes 5 --data ./cluster`
    - `quorate up --detach && quorate put greeting hello`
    - `quorate up --tls`
    - `quorate up --etcd --dtm`
    - `quorate up --from ./.quorate`
    - `quorate up --groups orders,users`
    - `quorate up --proxy --faults`, and then `quorate chaos --help`
    """
    if invocation.json and not detach:
        raise UsageError("--json requires --detach; use `quorate status --watch --json` to monitor a running cluster")
    if source is None and (with_users or without_users):
        raise UsageError("--with-users and --without-users require --from")
    if etcd:
        _require_etcd_extra()
    path = invocation.directory()
    chosen = local_settings.requested(settings or [], groups, faults=faults)
    count = nodes or (1 if source else None)
    create = partial(_open_or_create, path, count, engine, chosen, attached=not detach, proxied=proxy, tls=tls, etcd=etcd, dtm=dtm)
    if source is None:
        cluster = create()
    else:
        cluster = create_from(source, path, create, users=choice_of_users(with_users, without_users))
    if detach and cluster.directory.is_up_lock_held():
        cluster.directory.acquire_up_lock()  # This raises an error that names the process holding the lock.
    if not detach:
        cluster.directory.acquire_up_lock()
    _warn(cluster.record.engine, output.error_line if invocation.json else output.line)
    if hidden := invocation.hidden_local_cluster(is_starting=True):
        output.error_line(f"warning: {hidden}")
    if invocation.json:
        output.document(_started_json(cluster))
    elif detach:
        _start(cluster)
        overview.show(view_started(cluster.record))
        output.line(_next_steps(path, cluster, invocation))
    else:
        _run(cluster, _next_steps(path, cluster, invocation))


def _require_etcd_extra() -> None:
    if not has_extra():
        raise UsageError(f"--etcd: {MISSING_EXTRA}")


def _open_or_create(
    path: Path,
    nodes: int | None,
    engine: str | None,
    settings: Mapping[str, object],
    *,
    attached: bool,
    proxied: bool,
    tls: bool,
    etcd: bool,
    dtm: bool,
) -> LocalCluster:
    wanted = checked_settings(settings)
    try:
        cluster = LocalCluster.open(path, attached=attached)
    except NoLocalCluster:
        first = {name: value for name, value in wanted.items() if not (tls and name in ("tls", "access"))}
        local_settings.check(first, engine or ENGINE_DEFAULT)
        count, chosen = nodes or NODES_DEFAULT, engine or ENGINE_DEFAULT
        cluster = LocalCluster.create(path, nodes=count, engine=chosen, settings=first, attached=attached, proxied=proxied)
    record = cluster.record
    if nodes is not None and nodes != len(record.remaining):
        raise UsageError(
            f"the cluster in {path} has {counted(len(record.remaining), 'node')}, not {nodes}: add a node with `quorate start "
            "--new`, start over with `quorate down --wipe`, or specify another directory with --data"
        )
    if engine is not None and engine != record.engine:
        raise UsageError(f"the cluster in {path} uses the {record.engine} engine, not {engine}; specify another directory with --data")
    if proxied and record.proxy is None:
        raise UsageError(
            f"the cluster in {path} was created without a proxy; to create one with a proxy, specify another directory with --data"
        )
    is_running = any(node.running for node in record.nodes.values())
    for api, is_missing in ("etcd's API", etcd and not cluster.etcd_endpoints), ("dtm's protocol", dtm and not cluster.dtm_urls):
        if is_missing and is_running:
            raise UsageError(f"the cluster in {path} is running without {api}; to enable it, first stop the cluster with `quorate down`")
    if tls and record.certificates is None:
        if is_running:
            raise UsageError(f"the cluster in {path} is running without TLS; to enable TLS, first stop the cluster with `quorate down`")
        cluster.secure()
    elif tls:  # An earlier --set may have turned either of them off.
        wanted = merged({"tls": {"mode": "required"}, "access": {"mode": "required"}}, wanted)
    if wanted.get("cluster", known := record.settings.get("cluster", record.cluster)) != known:
        raise UsageError(f"the cluster in {path} is named {known}, which cannot be changed; specify another directory with --data")
    if wanted:
        local_settings.check(merged(cluster.record.settings, wanted), record.engine)
        local_settings.require_effect(cluster, wanted)
        cluster.configure_all(wanted)
    if etcd:
        cluster.enable_etcd()
    if dtm:
        cluster.enable_dtm()
    return cluster


def _warn(engine: str, write_line: Callable[[str], None]) -> None:
    if (unsafe := UNSAFE.get(engine)) is not None:
        write_line(f"warning: {unsafe}")


def _start(cluster: LocalCluster) -> None:
    began = monotonic()
    started = cluster.ensure_running()
    if not started:
        output.line(f"The cluster is already running ({counted(len(cluster.record.remaining), 'node')}).")
        return
    output.line(f"Starting {', '.join(started)} in {cluster.directory.path} ...")
    _wait_ready(cluster, started)
    output.line(f"Ready after {monotonic() - began:.1f} s.")


def _started_json(cluster: LocalCluster) -> dict[str, Json]:
    started = cluster.ensure_running()
    _wait_ready(cluster, started)
    return {
        "cluster": cluster.record.cluster,
        "directory": str(cluster.directory.path),
        "endpoints": cluster.endpoints,
        "proxy": cluster.record.proxy.control if cluster.record.proxy is not None else None,
        "etcd_endpoints": _etcd_urls(cluster) or None,
        "etcdctl": _etcdctl(cluster) if cluster.etcd_endpoints else None,
        "dtm_urls": cluster.dtm_urls or None,
        "started": started,
        **overview.as_json(view_started(cluster.record)),
        "engine": cluster.record.engine,
    }


def _wait_ready(cluster: LocalCluster, started: Sequence[str]) -> None:
    """Waits until the started nodes are ready. Skips nodes that are still waiting to be added to the cluster."""
    if initial := [name for name in started if not cluster.record.nodes[name].join]:
        cluster.wait_ready(*initial)


def _next_steps(path: Path, cluster: LocalCluster, invocation: Invocation) -> str:
    default = Invocation(environment=invocation.environment).directory()
    where = "" if path == default else f" --data {shlex.quote(_short(path))}"
    variables = {"QUORATE_ENDPOINTS": cluster.endpoints, **cluster.credentials.as_environment()}
    elsewhere = "To connect from other programs on this machine: export " + " ".join(
        f"{name}={shlex.quote(value)}" for name, value in variables.items()
    )
    page = f"Status page: {'https' if cluster.credentials.authority else 'http'}://{cluster.http_address(cluster.names[0])}/"
    if cluster.credentials.authority:
        page += " (requires a password; see docs/operations/security.md#http)"
    steps = f"Try this in another terminal: quorate put greeting hello{where}\n{elsewhere}\n{page}"
    if cluster.etcd_endpoints:
        steps += f"\netcd endpoints: {_etcd_urls(cluster)}\nTry them with etcdctl: {_etcdctl(cluster)} put greeting hello"
    if cluster.dtm_urls:
        steps += f"\nURLs for dtm's SDKs: {' '.join(cluster.dtm_urls)}\nAllow a service with: quorate transactions allow NAME URL{where}"
    proxy = cluster.record.proxy
    return f"{steps}\nFault proxy between the nodes: http://{proxy.control} (docs/testing/fault-proxy.md)" if proxy is not None else steps


def _etcd_urls(cluster: LocalCluster) -> str:
    scheme = "https" if cluster.credentials.authority else "http"
    return ",".join(f"{scheme}://{address}" for address in cluster.etcd_endpoints)


def _etcdctl(cluster: LocalCluster) -> str:
    """Returns the start of an etcdctl command that reaches the cluster as its administrator."""
    words = ["etcdctl", f"--endpoints={_etcd_urls(cluster)}"]
    if (files := files_of(cluster.credentials)) is not None:
        paths = {"cacert": files.authority, "cert": files.certificate, "key": files.key}
        words += [f"--{flag}={path}" for flag, path in paths.items() if path]
    return shlex.join(words)


def _short(path: Path) -> str:
    try:
        return f"./{path.relative_to(Path.cwd())}" if path != Path.cwd() else "."
    except ValueError:
        return str(path)


def _run(cluster: LocalCluster, hint: str) -> None:
    """Starts the cluster, shows its status until a signal arrives, and then stops the cluster."""
    with _stop_on_signals():
        try:
            _start(cluster)
            _show_live(cluster, hint)
        except _StopRequested:
            pass
        finally:
            _stop(cluster)


@contextlib.contextmanager
def _stop_on_signals() -> Iterator[None]:
    def end(number: int, frame: FrameType | None) -> None:
        # Further signals are ignored while the nodes stop.
        for other in STOP_SIGNALS:
            signal.signal(other, signal.SIG_IGN)
        raise _StopRequested

    is_under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    before = {number: signal.signal(number, end) for number in STOP_SIGNALS if not (is_under_nohup and number == signal.SIGHUP)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _stop(cluster: LocalCluster) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(OSError):  # The terminal may have been closed.
        output.line("Stopping ...")
    cluster.stop()
    cluster.directory.release_up_lock()
    with contextlib.suppress(OSError):
        output.line(f"Stopped. The data is kept in {cluster.directory.path}; run `quorate up` to resume.")


def _show_live(cluster: LocalCluster, hint: str) -> None:
    record = cluster.record
    heading = f"{record.cluster}: {counted(len(record.remaining), 'node')}, {record.engine}, in {cluster.directory.path}"
    if not sys.stdout.isatty():
        overview.show(view_started(record))
        output.line(hint)
        while True:
            _reap(cluster)
            sleep_blocking(overview.REFRESH_S)
    footer = f"{hint}\nCtrl-C stops the cluster."
    with output.live() as update:
        while True:
            _reap(cluster)
            update(overview.renderable(view_local(cluster.record), heading, footer))
            sleep_blocking(overview.REFRESH_S)


def _reap(cluster: LocalCluster) -> None:
    for name in cluster.names:
        cluster.exit_code(name)


@common_options(endpoints=False, compose=False, timeout=None)
def down(
    invocation: Invocation,
    wipe: Annotated[bool, typer.Option("--wipe", help="Remove the cluster and all its data.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation before --wipe removes the data.")] = False,
) -> None:
    """Stop the local cluster and keep its data.

    Each node transfers leadership, flushes its data and exits.

    Examples:

    - `quorate down`
    - `quorate down --wipe --yes`
    """
    path = invocation.directory()
    if wipe and not yes:
        if invocation.json or not sys.stdin.isatty():
            raise UsageError("--wipe removes all data; confirm with --yes")
        typer.confirm(f"Remove the cluster in {visible(str(path))} and all its data?", abort=True)
    directory = Directory(path)
    if wipe and not _readable(directory):
        directory.remove()
        invocation.report(
            {"directory": str(path), "stopped": [], "removed": "record"},
            f"Removed the damaged cluster record in {path}. The node directories remain; delete them manually.",
        )
        return
    cluster = LocalCluster.open(path, attached=False)
    running = [name for name in cluster.names if cluster.is_running(name)]
    if directory.is_up_lock_held():
        _terminate_foreground_up(directory)
    cluster.stop()
    if not invocation.json:
        output.line(f"Stopped {', '.join(running)}." if running else "Nothing was running.")
    if wipe:
        cluster.destroy()
    if invocation.json:
        output.document({"directory": str(path), "stopped": running, "removed": "all" if wipe else "nothing"})
    elif wipe:
        output.line(f"Removed {path}.")


def _readable(directory: Directory) -> bool:
    try:
        directory.read()
    except NoLocalCluster:
        raise
    except LocalError:
        return False
    return True


def _terminate_foreground_up(directory: Directory) -> None:
    """Terminates the `quorate up` process that is running in another terminal, and waits until that process has stopped the nodes."""
    holder = directory.up_lock_holder()
    if holder:
        with contextlib.suppress(ProcessLookupError):
            os.kill(holder, signal.SIGTERM)
    deadline = monotonic() + DOWN_TIMEOUT_S
    while directory.is_up_lock_held():
        if monotonic() >= deadline:
            raise LocalError(f"`quorate up` (pid {holder}) did not exit; check its terminal")
        sleep_blocking(POLL_S)


def add_to(app: typer.Typer) -> None:
    panel = "Local cluster"
    app.command("up", rich_help_panel=panel)(up)
    app.command("down", rich_help_panel=panel)(down)
