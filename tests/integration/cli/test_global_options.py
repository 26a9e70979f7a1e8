"""Every command honours or refuses every global option.

Each command runs until it first reaches for a cluster, where a trap reports what the command was about to use.
"""

import io
from contextlib import asynccontextmanager, suppress

import pytest

from quorate import Client
from quorate.cli.dispatch import ROOT_SWITCHES
from quorate.cli.exits import run_and_report
from quorate.cli.global_options import addressed
from quorate.cli.invocation import Invocation
from quorate.cluster.client import probe
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import Directory, NodeRecord
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets import RemoteCluster
from quorate.cluster.targets.docker import Compose
from tests.support.command_table import COMMANDS, NEED_EXTRAS, ROOT, words_of

OPTIONS = [option.opts[0] for option in ROOT.params if option.opts[0] not in ROOT_SWITCHES]
CHOSEN = "chosen.invalid:1"
DATABASE = "sqlite:///bank.db"
GROUP_AS_ARGUMENT = ("status", "import", "role allow", "role revoke", "access check", "transactions run")
"""The commands that use the group without sending their first request to it. They have to read its name."""


class Reached(BaseException):
    """Carries what a command was about to use."""


def trap(*arguments, **options):
    raise Reached(arguments, options)


class TrappedClient(Client):
    def __init__(self, group="default"):
        self.chosen = group

    def group(self, name):
        return TrappedClient(name)

    def __getattribute__(self, name):
        return super().__getattribute__(name) if name in ("chosen", "group", "__class__") else trap(self.chosen)


@asynccontextmanager
async def connect_to_trap(*_):
    yield TrappedClient()


def is_honoured_or_refused(name, option, patch, capsys):
    invocation, words = Invocation(connect=trap, environment={"QUORATE_ENDPOINTS": "other.invalid:1", "BANK": DATABASE}), [option, CHOSEN]
    patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"secret words\n")))
    patch.setattr(Directory, "read", lambda directory: trap(directory.path))
    patch.setattr("quorate.cluster.overview.polling.call", trap)
    patch.setattr(probe, "call", trap)
    patch.setattr(RemoteCluster, "__init__", trap)
    patch.setattr(Compose, "__init__", lambda _: trap(CHOSEN))
    if option == "--compose":
        words = [option]
    elif option == "--backend":
        patch.setattr("quorate.cli.primitives.backend_selection.parse_url", trap)
    elif option == "--group":
        invocation.connect = connect_to_trap
        if name in GROUP_AS_ARGUMENT:
            patch.setattr(Invocation, "group", property(lambda self: trap(self.named_group)))
    elif option not in ("--endpoints", "--data", "--proxy"):
        patch.setattr(Credentials, "from_environment", trap)
    try:
        code = run_and_report(lambda: ROOT.main([*words, *words_of(name)], obj=invocation))
    except (Reached, BaseExceptionGroup, SystemExit) as end:
        return CHOSEN in repr(end) or f"{end!r} {capsys.readouterr().err}"
    error = capsys.readouterr().err
    return (code in (2, 64) and f"the global option {option} does not apply" in error) or error


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.extras] * (name in NEED_EXTRAS)) for name in COMMANDS])
def test_a_command_honours_or_refuses_every_global_option(name, monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BANK", DATABASE)
    for option in OPTIONS:
        with monkeypatch.context() as patch:
            result = is_honoured_or_refused(name, option, patch, capsys)
        assert result is True, f"{option}: {result}"


@pytest.mark.parametrize(
    ("line", "code", "complaint"),
    [
        ("--endpoints a:1 down --wipe --yes", 2, "it can only act on a cluster that you select with --data"),
        ("--compose down --wipe --yes", 2, "run `docker compose down` instead"),
        ("--compose up", 2, "run `quorate --compose start` instead"),
        ("--compose restore a --data here", 2, "--compose does not apply to `restore --data`"),
        ("restore a --replace --data here", 2, "--replace requires --compose"),
        ("up -d --json --detach", 2, "-d means --data"),
        ("--data= down --wipe --yes", 2, "--data is empty"),
        ("chaos run one-way --endpoints=", 64, "--endpoints is empty"),
        ("get a --compose --endpoints a:1", 2, "--compose and --endpoints each select a cluster"),
        ("--data here --endpoints a:1 get a", 2, "--data and --endpoints each select a cluster"),
        ("--compose chaos heal --proxy a:1", 2, "--compose and --proxy each select a cluster"),
        ("--proxy a:1 chaos run one-way", 64, "--proxy also needs the nodes' addresses"),
        ("--compose start --new", 2, "--compose does not apply to `start --new`"),
        ("--endpoints a:1 certificates show a.pem", 2, "--endpoints does not apply"),
        ("--compose backup out --data here", 2, "--compose does not apply"),
        ("transactions --endpoints a:1 outbox --database a=env:A", 2, "--endpoints does not apply"),
    ],
)
def test_an_unclear_selection_is_refused_and_leaves_the_local_cluster_alone(quorate, tmp_path, line, code, complaint):
    cluster = LocalCluster.create(tmp_path / "local")
    ran = quorate(*line.split(), environment={"QUORATE_LOCAL": str(tmp_path / "local")})

    assert (code, True) == (ran.code, complaint in ran.err), ran
    assert cluster.directory.record_path.exists()


@pytest.mark.parametrize("line", ["chaos run one-way --out out", "chaos drop 1%", "chaos heal", "kill n1", "start", "logs"])
def test_the_endpoints_variable_alone_selects_no_target(quorate, monkeypatch, tmp_path, line):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(RemoteCluster, "__init__", lambda *_, **__: trap("remote"))
    for method in ("create", "open"):
        monkeypatch.setattr(LocalCluster, method, lambda *_, method=method, **__: trap(method))

    with pytest.raises(Reached, match="create" if "run" in line else "open"):
        quorate(*line.split(), environment={"QUORATE_ENDPOINTS": CHOSEN})


@pytest.mark.parametrize("line", ["put a b --timeout 0.05", "status", "up --detach"])
def test_a_stale_endpoints_variable_is_named(quorate, monkeypatch, capsys, tmp_path, line):
    earlier, _ = LocalCluster.create(tmp_path / "earlier"), LocalCluster.create(tmp_path / "local")
    monkeypatch.setattr(NodeRecord, "running", True)
    monkeypatch.setattr(LocalCluster, "ensure_running", trap)
    error = ""
    with suppress(Reached):
        error = quorate(*line.split(), environment={"QUORATE_LOCAL": str(tmp_path / "local"), "QUORATE_ENDPOINTS": earlier.endpoints}).err

    assert "run `unset QUORATE_ENDPOINTS`" in error + capsys.readouterr().err


@pytest.mark.parametrize(
    ("invocation", "advice", "expected"),
    [
        (Invocation(compose=True), "`quorate start n1` or `quorate up`", "`quorate --compose start n1` or `quorate --compose start`"),
        (Invocation(data="my data"), "`quorate down`, `quorate up --data DIR`", "`quorate --data 'my data' down`, `quorate up --data DIR`"),
        (Invocation(endpoints="a:1", proxy="b:2"), "`quorate chaos heal`", "`quorate --endpoints a:1 --proxy b:2 chaos heal`"),
        (Invocation(endpoints="a:1", proxy="b:2"), "`quorate status`", "`quorate --endpoints a:1 status`"),
    ],
)
def test_a_suggested_command_selects_the_same_cluster(invocation, advice, expected):
    assert expected == invocation.addressed(advice)


def test_a_command_says_that_it_acts_on_the_local_cluster_despite_the_endpoints_variable(quorate, monkeypatch, tmp_path):
    LocalCluster.create(tmp_path / "local")
    monkeypatch.setattr(NodeRecord, "running", True)

    assert (
        "acts on the local cluster"
        in quorate("logs", environment={"QUORATE_LOCAL": str(tmp_path / "local"), "QUORATE_ENDPOINTS": CHOSEN}).err
    )


@pytest.mark.parametrize(
    ("selection", "expected"),
    [(["--endpoints", "n3:1"], "`quorate member replace n3 --endpoints n1:1`"), (["--compose"], "`quorate --compose member replace n3`")],
)
def test_the_advice_of_a_suspended_node_is_not_sent_to_that_node_alone(selection: list[str], expected: str) -> None:
    assert expected == addressed("`quorate member replace n3 --endpoints n1:1`", [selection])
