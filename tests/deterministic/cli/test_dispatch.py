"""A command line that loads only one sub-command, or that starts a node without Typer, means what it means to the complete application."""

import errno
import gc
import inspect
import sys
from importlib.metadata import EntryPoint
from random import Random

import pytest
import typer

from quorate.cli import dispatch, plain_arguments
from quorate.cli.cluster import nodes
from quorate.cli.cluster.node_start import parse_plain
from quorate.cli.dispatch import (
    COMMANDS,
    PLAIN_COMMANDS,
    SERVICE_COMMANDS,
    add_module,
    application_for,
    root_application,
    run,
)
from quorate.cli.invocation import Invocation
from quorate.cluster.node.process.startup import hiding_module, pause_garbage_collection


def names_in(app: typer.Typer) -> set[str]:
    return set(typer.main.get_command(app).commands)


@pytest.mark.parametrize("module", COMMANDS)
def test_the_table_of_commands_lists_what_each_module_adds(module: str) -> None:
    app = root_application()
    add_module(app, module)

    assert set(COMMANDS[module]) == names_in(app)


def test_the_entry_point_of_a_service_command_is_loaded_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    point = EntryPoint("ring", "quorate.cli.primitives.ring:add_to", SERVICE_COMMANDS)
    monkeypatch.delitem(COMMANDS, "primitives.ring")
    monkeypatch.setattr("quorate.cli.dispatch.entry_points", lambda name: [point])

    assert {"ring"} == names_in(application_for(["ring"]))


def test_every_option_of_the_root_is_skipped_with_its_value_or_is_a_known_switch() -> None:
    for option in typer.main.get_command(root_application()).params:
        for spelling in option.opts:
            if not option.is_flag:
                assert {"watch"} == names_in(application_for([spelling, "get", "watch"])), spelling
            elif spelling == "--compose":
                assert {"watch"} == names_in(application_for([spelling, "watch", "get"]))
            elif spelling in ("--help", "-h"):
                assert set() == names_in(application_for([spelling, "get", "watch"])), spelling
            elif spelling != "--version":
                assert dispatch.complete_application() is application_for([spelling, "get", "watch"]), spelling


@pytest.mark.parametrize("line", ["watch get", "--data=get watch", "-dget watch", "-e get -g put watch", "-- watch", "watch --help"])
def test_only_the_named_command_is_loaded(line: str) -> None:
    assert {"watch"} == names_in(application_for(line.split()))


@pytest.mark.parametrize("line", ["--data", "gte", "--data get"])
def test_usage_errors_get_the_complete_application(line: str) -> None:
    assert dispatch.complete_application() is application_for(line.split())
    assert {"get", "lock", "transactions"} <= names_in(dispatch.complete_application())


@pytest.mark.parametrize("line", ["", "--help", "-h get", "--data here --help"])
def test_the_help_loads_no_command_and_equals_that_of_the_loaded_commands(
    line: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert set() == names_in(application_for(line.split()))
    code, from_table = run(line.split()), capsys.readouterr().out
    monkeypatch.setattr(dispatch, "_may_have_plugins", lambda: True)

    assert (code, from_table) == (run(line.split()), capsys.readouterr().out), "update SUMMARIES in cli/root_help.py"
    assert "Print the value of a key." in from_table


def test_shell_completion_gets_the_complete_application(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("_QUORATE_COMPLETE", "complete_bash")

    assert dispatch.complete_application() is application_for(["get"])


@pytest.mark.parametrize(
    "line",
    [
        "",
        "--config n1.toml",
        "--config=n1.toml --until-stdin-closes",
        "--config a.toml --config b.toml --data=a=b",
        "--set timing.lease_ms=200 --data d --set=node=n1",
    ],
)
def test_plain_node_options_are_parsed_as_typer_parses_them(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    by_typer = []
    monkeypatch.setattr(nodes, "run_node", lambda options: by_typer.append(options) or 0)

    assert 0 == run(["node", *line.split()])
    assert by_typer == [parse_plain(line.split())]


@pytest.mark.parametrize(
    "line", ["--help", "--check", "--config n1.toml --print-unit", "--config", "--config=", "--data --check", "n1.toml", "--confg n1.toml"]
)
def test_other_node_options_are_left_to_typer(line: str) -> None:
    assert parse_plain(line.split()) is None


def declaration_of(name: str):
    """Returns Typer's command and the function behind it."""
    app = application_for([name])
    return typer.main.get_group(app).commands[name], next(info.callback for info in app.registered_commands if info.name == name)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("name", PLAIN_COMMANDS)
def test_whatever_the_plain_parser_accepts_means_the_same_to_typer(name: str) -> None:
    command, function = declaration_of(name)
    assert not any(each.callback or each.envvar or getattr(each, "prompt", None) for each in command.params)
    defaults = {key: each.default for key, each in inspect.signature(function).parameters.items() if key != "context"}
    options = [spelling for each in command.params if each.param_type_name == "option" for spelling in each.opts]
    values = ["key", "a b", " a", "a=b", "é", "0", "007", "0.001", "2.5", "3600", "3601", "1e2", "٣", "", "-", "--", "-5", "--help"]
    rng, accepted_count = Random(1), 0
    for _ in range(1500):
        words = [rng.choice(options if rng.random() < 0.35 else values) for _ in range(rng.randrange(6))]
        if (plain := plain_arguments.parse_plain(command, function, words)) is not None:
            accepted_count += 1
            assert command.make_context(name, list(words)).params == defaults | plain, words

    assert accepted_count >= 50


@pytest.mark.parametrize("line", ["key", "key --raw -e 127.0.0.1:1", "--json --timeout 0.5 key --revision 7"])
def test_the_usual_arguments_of_get_are_plain(line: str) -> None:
    assert plain_arguments.parse_plain(*declaration_of("get"), line.split()) is not None


def test_a_closed_pipe_gives_the_same_exit_code_with_and_without_typer(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments, **options):
        raise BrokenPipeError(errno.EPIPE, "Broken pipe")

    monkeypatch.setattr(Invocation, "with_client", fail)
    monkeypatch.setattr(dispatch, "discard_output", lambda: None)
    for stream in ("stdout", "stderr"):  # Typer replaces them.
        monkeypatch.setattr(sys, stream, getattr(sys, stream))

    assert run(["get", "--", "key"]) == run(["get", "key"])


def test_the_garbage_collector_is_enabled_again_before_a_command_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "run_node", lambda options: 0 if gc.isenabled() else 1)
    monkeypatch.setattr(gc, "freeze", lambda: None)  # Later tests in this process may rely on a complete collection.
    pause_garbage_collection()
    try:
        assert 0 == run(["node"])
    finally:
        gc.enable()


def test_a_hidden_module_can_be_imported_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    with hiding_module("colorsys"), pytest.raises(ImportError):
        __import__("colorsys")

    assert __import__("colorsys")
