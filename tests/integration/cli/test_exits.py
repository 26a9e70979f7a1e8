"""Exit codes, error messages, and the selection of a command's cluster."""

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from typer.main import get_command

from quorate.builds import build_name
from quorate.cli.cluster.node_start import parse_settings
from quorate.cli.dispatch import complete_application
from quorate.cli.exits import Exit, UsageError, exit_code, explain
from quorate.cli.invocation import Invocation
from quorate.cli.output import Column, plain_table
from quorate.cluster.config.settings import ConfigError
from quorate.cluster.local import NoLocalCluster, NotReady
from quorate.errors import (
    REGISTRY,
    BadRequest,
    ChangeRefused,
    LeaseNotFound,
    NotLeader,
    Overloaded,
    QuorateError,
    SessionExpired,
    TooLarge,
    Unavailable,
    Uncertain,
)
from quorate.text import visible
from tests.support.cli.command import Command
from tests.support.packages import install
from tests.support.ports import reserved_address


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (BadRequest(), Exit.USAGE),
        (UsageError(), Exit.USAGE),
        (ConfigError(), Exit.USAGE),
        (Unavailable(), Exit.UNAVAILABLE),
        (NotLeader(), Exit.UNAVAILABLE),
        (NoLocalCluster(), Exit.UNAVAILABLE),
        (NotReady(), Exit.UNAVAILABLE),
        (Uncertain(), Exit.UNCERTAIN),
        (SessionExpired(), Exit.UNCERTAIN),
        (LeaseNotFound(), Exit.NO),
        (TooLarge(), Exit.REFUSED),
        (Overloaded(), Exit.REFUSED),
        (ChangeRefused(), Exit.REFUSED),
    ],
)
def test_the_exit_code_says_what_kind_of_error_it_was(error: QuorateError, code: Exit) -> None:
    assert code == exit_code(error)


def test_only_indefinite_errors_are_reported_as_uncertain() -> None:
    for kind in REGISTRY.values():
        error = kind.__new__(kind)  # some constructors need more than a message
        QuorateError.__init__(error, "it broke")
        assert kind.definite == explain(error).startswith("error: it broke")
        assert kind.definite == (exit_code(error) is not Exit.UNCERTAIN)


def test_an_error_states_its_remedy_once() -> None:
    assert "error: busy\n  next: retry after a short delay" == explain(Overloaded("busy."))
    assert "error: gone\n  next: start n2" == explain(Unavailable("gone"), "start n2")
    assert "error: gone; start n2" == explain(Unavailable("gone; start n2"), "start n2")
    assert explain(Uncertain("lost")).startswith("uncertain: lost\n  next: before retrying, read the key")


def test_the_most_specific_cluster_option_takes_precedence(tmp_path: Path) -> None:
    here = Invocation(environment={"QUORATE_ENDPOINTS": "e:1", "QUORATE_LOCAL": str(tmp_path), "HOME": "/nowhere"})

    def after(invocation: Invocation, endpoints: str | None = None, data: str | None = None) -> Invocation:
        return invocation.narrowed(endpoints=endpoints, data=data, timeout=1, json=False)

    assert "o:1" == after(here, "o:1").named_endpoints()
    assert "e:1" == after(here).named_endpoints()
    assert after(here, data="some/directory").named_endpoints() is None
    here.endpoints = "g:1"
    assert "g:1" == after(here).named_endpoints()
    assert after(here, data="some/directory").named_endpoints() is None
    assert tmp_path == after(here).directory()
    assert Path("/other") == after(here, data="/other").directory()


def test_the_default_directory_follows_the_platform_convention() -> None:
    assert Path("/h/.local/state/quorate/local") == Invocation(environment={"HOME": "/h"}).directory()
    assert Path("/s/quorate/local") == Invocation(environment={"HOME": "/h", "XDG_STATE_HOME": "/s"}).directory()


def test_without_any_cluster_the_error_names_all_ways_to_select_one(quorate: Command) -> None:
    ran = quorate("get", "k")

    assert 3 == ran.code
    for words in ("quorate up", "--endpoints", "QUORATE_ENDPOINTS"):
        assert words in ran.err


@pytest.mark.parametrize(
    "words", [("frobnicate",), ("get",), ("get", "k", "--colour"), ("bench", "juggle"), ("watch", "--prefix"), ("kill",)]
)
def test_a_usage_error_exits_with_2(quorate: Command, words: tuple[str, ...]) -> None:
    ran = quorate(*words)

    assert 2 == ran.code
    assert "Traceback" not in ran.err


def test_invalid_endpoints_are_named(quorate: Command) -> None:
    ran = quorate("get", "k", "--endpoints", "nonsense")

    assert (2, True) == (ran.code, 'write "host:port"' in ran.err)


def test_an_unreachable_cluster_exits_with_3_and_names_the_address(quorate: Command) -> None:
    address = reserved_address()
    ran = quorate("put", "k", "v", "--endpoints", address, "--timeout", "0.2")

    assert 3 == ran.code
    assert address in ran.err


@pytest.mark.full
def test_every_command_shows_how_it_is_used(quorate: Command) -> None:
    command = get_command(complete_application())
    groups: dict[str, list[str]] = {name: list(getattr(each, "commands", ())) for name, each in command.commands.items()}  # type: ignore[attr-defined]
    names = [(name,) for name in groups] + [(group, name) for group, below in groups.items() for name in below]

    for words in names:
        ran = quorate(*words, "--help")
        assert 0 == ran.code
        assert "Example" in ran.out, words


def with_package(folder: Path, text: str, group: str, point: str, *words: str) -> subprocess.CompletedProcess[str]:
    """A command where a package is installed that has this entry point."""
    install(folder, "greeting", text, {group: {"hello": point}})
    command = [sys.executable, "-m", "quorate.cli.main", *words]
    return subprocess.run(command, env={**os.environ, "PYTHONPATH": str(folder)}, capture_output=True, text=True, check=False)


def test_an_installed_package_adds_a_command(tmp_path: Path) -> None:
    text = "def add(app):\n    app.command('hello')(lambda: print('hello to you'))\n"
    done = with_package(tmp_path, text, "quorate.commands", "greeting:add", "hello")

    assert (0, "hello to you\n", "") == (done.returncode, done.stdout, done.stderr)


@pytest.mark.full
def test_the_help_lists_the_command_of_an_installed_package(tmp_path: Path) -> None:
    text = "def add(app):\n    app.command('hello', help='Greet the user.')(lambda: None)\n"
    done = with_package(tmp_path, text, "quorate.commands", "greeting:add", "--help")

    assert "hello  Greet the user." in done.stdout
    assert "Print the value of a key." in done.stdout


def test_a_service_that_cannot_be_imported_is_reported_and_the_help_works(tmp_path: Path) -> None:
    done = with_package(tmp_path, "import nowhere", "quorate.services", "greeting:Hello", "--help")

    assert (0, True) == (done.returncode, "Usage" in done.stdout)
    assert "warning: service 'hello' (greeting:Hello) cannot be imported: No module named 'nowhere'" in done.stderr


def test_the_version_and_the_build_are_printed(quorate: Command) -> None:
    assert f"quorate {version('quorate')} ({build_name()})" == quorate("--version").out.strip()


def test_settings_are_nested_and_typed_as_in_a_file() -> None:
    assert {"timing": {"lease_ms": 200, "heartbeat_ms": 50}, "faults": {"files": True}, "node": "n1"} == parse_settings(
        ["timing.lease_ms=200", "timing.heartbeat_ms = 50", "faults.files=true", "node=n1"]
    )


@pytest.mark.parametrize("setting", ["lease_ms", "=3", "timing.=3", ".x=3"])
def test_an_invalid_setting_is_refused(setting: str) -> None:
    with pytest.raises(UsageError, match="--set must have the form NAME=VALUE"):
        parse_settings([setting])
    with pytest.raises(UsageError, match="an earlier --set gave timing a value"):
        parse_settings(["timing=1", "timing.lease_ms=2"])


def test_output_never_contains_terminal_control_characters() -> None:
    assert "a\\x1b[31m\\n\\xff é" == visible(b"a\x1b[31m\n" + b"\xff" + " é".encode())


def test_numbers_are_right_aligned() -> None:
    assert "NAME   N\na     10\nlong   9" == plain_table([Column("NAME"), Column("N", number=True)], [["a", "10"], ["long", "9"]])


def _command(*words: str, **more: object) -> subprocess.CompletedProcess[bytes]:
    """Runs the command in its own process, because these tests concern what a process inherits."""
    return subprocess.run([sys.executable, "-m", "quorate.cli.main", *words], stderr=subprocess.PIPE, check=False, **more)  # type: ignore[call-overload, no-any-return]


@pytest.mark.full
def test_a_full_output_device_is_not_reported_as_a_bug(tmp_path: Path) -> None:
    with open("/dev/full", "w") as full:
        ran = _command("chaos", "scenarios", stdout=full)

    assert (Exit.SYSTEM, b"error: standard output: No space left on device\n") == (ran.returncode, ran.stderr)


def test_characters_that_the_output_cannot_encode_are_escaped() -> None:
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    ran = _command("get", "käse", "--endpoints", "größe", env=environment, stdout=subprocess.PIPE)

    assert (Exit.USAGE, True) == (ran.returncode, b"gr\\xf6\\xdfe" in ran.stderr), ran.stderr


def test_a_mistyped_variable_is_reported_before_another_cluster_is_contacted(quorate: Command) -> None:
    ran = quorate("get", "k", environment={"QUORATE_ENDPOINT": "10.0.0.1:7001"})

    assert (
        "warning: QUORATE_ENDPOINT is not a setting and has no effect; the closest match is QUORATE_ENDPOINTS\nerror: no cluster" in ran.err
    )


def test_an_unknown_home_directory_gets_a_clear_error(quorate: Command) -> None:
    ran = quorate("up", "--detach", environment={"HOME": "~nobody-of-this-name"})

    assert (Exit.USAGE, "error: this user has no home directory in which to store a local cluster; specify a directory with --data\n") == (
        ran.code,
        ran.err,
    )


def test_a_deleted_directory_gets_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "gone").mkdir()
    command = f"cd {tmp_path}/gone && rmdir {tmp_path}/gone && exec {sys.executable} -m quorate.cli.main get x --data relative"
    ran = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)

    expected = "error: the working directory no longer exists; change to another directory\n"
    assert (Exit.SYSTEM, expected) == (ran.returncode, ran.stderr)


@pytest.mark.parametrize("below", ["", "/cluster"])
def test_a_data_path_that_is_a_file_gets_a_clear_error(quorate: Command, tmp_path: Path, below: str) -> None:
    (tmp_path / "file").write_text("")
    ran = quorate("up", "--detach", "--data", f"{tmp_path}/file{below}")

    assert (Exit.REFUSED, f"error: {tmp_path}/file{below} or one of its parents is not a directory; specify a directory with --data\n") == (
        ran.code,
        ran.err,
    )
