"""Neither Rich nor the terminal interprets users' text, and a closed pipe is recognized on every system."""

import errno
import io
import json
import re
import sys
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import structlog

from quorate import logs
from quorate.cli import output
from quorate.cli.cluster.logs import as_json
from quorate.cli.exits import Exit, run_and_report
from quorate.cli.output import Column
from quorate.cluster.targets.logs import readable
from tests.support.cli.command import Command
from tests.support.paths import ROOT

TEXT = "import[/var/data]shard[eu]user:100:cart\x1b]0;title\x07\x9b2J\r\x7f\u202e"
SHOWN = r"import[/var/data]shard[eu]user:100:cart\x1b]0;title\x07\x9b2J\r\x7f\u202e"


def show_live(view: output.LiveView) -> None:
    with output.live() as update:
        update(view)


def show_progress() -> None:
    with output.progress(2, silent=False) as update:
        update(1, TEXT)


def show_spinner() -> None:
    with output.spinner(TEXT):
        pass


def fail(error: Exception) -> int:
    raise error


WRITERS = {
    "line": lambda: output.line(TEXT),
    "system error": lambda: run_and_report(lambda: fail(OSError(errno.EACCES, "Permission denied", TEXT))),
    "traceback": lambda: run_and_report(lambda: fail(ValueError(TEXT))),
    "cell": lambda: output.table([Column("NAME")], [[TEXT]]),
    "title": lambda: output.table([Column(TEXT)], [["cell"]]),
    "headline": lambda: output.headline("VALID", "green", TEXT),
    "live text": lambda: show_live([output.styled(TEXT, "bold")]),
    "live table": lambda: show_live([output.rich_table([Column("NAME")], [[TEXT]], [""])]),
    "progress": show_progress,
    "spinner": show_spinner,
}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)
def test_a_terminal_shows_text_literally(write: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "250")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stdout", terminal := Terminal())
    monkeypatch.setattr(sys, "stderr", terminal)
    write()

    assert SHOWN in terminal.getvalue()


def test_no_command_bypasses_the_output_module() -> None:
    bypass = re.compile(r"(from|import) rich\b|\bprint\(|typer\.s?echo|std(out|err)\.write")

    assert ["output.py"] == [path.name for path in (ROOT / "cli").rglob("*.py") if bypass.search(path.read_text("utf-8"))]


def test_a_name_cannot_add_a_row_to_a_table_or_an_entry_to_a_log() -> None:
    assert "NAME\na\\nb" == output.plain_table([Column("NAME")], [["a\nb"]])
    assert readable("n1", json.dumps({"event": "a\nb", "name": TEXT})).endswith(f"a\\nb  name={SHOWN}")
    assert readable("n1", TEXT).endswith(SHOWN)


@pytest.mark.parametrize("text", [TEXT, "\x7f", "\x9b"])
def test_json_keeps_control_characters_as_its_own_escapes(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    output.document({"event": text})
    output.line(as_json("n1", text))
    output.line(as_json("n1", json.dumps({"event": text}, ensure_ascii=False)))

    assert [text] * 3 == [json.loads(line)["event"] for line in capsys.readouterr().out.splitlines()]


def test_the_human_readable_log_of_a_node_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    before = structlog.get_config()
    try:
        logs.configure("n1", form="human")
        structlog.get_logger().info(TEXT)
    finally:
        structlog.configure(**before)
        structlog.contextvars.unbind_contextvars("node")

    assert SHOWN in capsys.readouterr().err


def test_a_value_is_escaped_only_on_a_terminal_and_without_raw(typed: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    typed("put", "key", TEXT)
    assert TEXT + "\n" == typed("get", "key").out

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert (SHOWN + "\n", TEXT) == (typed("get", "key").out, typed("get", "key", "--raw").out)


class ClosedPipe(io.StringIO):
    def flush(self) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")


@pytest.mark.parametrize(("platform", "code"), [("win32", Exit.OK), ("linux", Exit.SYSTEM)])
def test_einval_means_a_closed_pipe_only_on_windows(platform: str, code: Exit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "sys", SimpleNamespace(platform=platform, stdout=ClosedPipe(), stderr=io.StringIO()))

    assert [code, code] == [run_and_report(lambda: output.line("text")), run_and_report(lambda: output.raw(b"bytes"))]


def test_a_backup_reports_a_closed_pipe_on_windows(typed: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "sys", SimpleNamespace(platform="win32", stdout=ClosedPipe(), stderr=sys.stderr))
    monkeypatch.setattr("quorate.cli.cluster.backups._take", lambda *_, **__: ClosedPipe().flush())
    ran = typed("backup", "-")

    assert (Exit.SYSTEM, True) == (ran.code, "closed before the backup was complete" in ran.err)


@pytest.mark.parametrize("line", ["--x\u202e", "get --x\u202e", "get a b\u202e"])
def test_a_usage_error_escapes_the_argument(quorate: Command, line: str) -> None:
    ran = quorate(*line.split())

    assert (Exit.USAGE, False, True) == (ran.code, "\u202e" in ran.err, r"\u202e" in ran.err)
