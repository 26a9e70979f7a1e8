"""Every option of every command accepts the usual forms of its value, and refuses anything but a finite 64-bit number."""

import cProfile
import io
import shlex
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, get_args, get_type_hints

import pytest
import typer

from quorate.cli.dispatch import add_plugins, complete_application, run
from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.keys.transaction_syntax import parse, split_words
from quorate.cli.testkit.verification import _bytes_of
from quorate.cluster.kv_api import commands

add_plugins()


def walk(command: Any, path: str) -> Iterator[tuple[str, Any]]:
    yield path, command
    context = typer.Context(command)
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        yield from walk(command.get_command(context, name), f"{path} {name}".strip())


COMMANDS = dict(walk(typer.main.get_command(complete_application()), ""))


def parameters_of_type(*kinds: type) -> Iterator[tuple[str, Any]]:
    """Yields each parameter whose type is one of these, optional or in a list, with the name of its command."""
    declared = [form for kind in kinds for form in (kind, kind | None, list[kind], list[kind] | None)]
    for path, command in COMMANDS.items():
        hints = get_type_hints(command.callback, include_extras=True) if command.callback else {}
        yield from ((path, each) for each in command.params if each.name in hints and get_args(hints[each.name])[0] in declared)


def value_of(path: str, parameter: Any, text: str) -> object:
    is_list = parameter.multiple or parameter.nargs == -1
    value = parameter.process_value(typer.Context(COMMANDS[path]), (text,) if is_list else text)
    return value[0] if is_list else value


def test_numeric_options_accept_only_numbers_in_their_range() -> None:
    accepted, numeric = [], list(parameters_of_type(int, float))
    for path, parameter in numeric:
        for text in ("true", "inf", "nan", "-1", "1,000", "1e400", str(1 << 63), "9" * 5000):
            try:
                accepted.append((path, parameter.name, value_of(path, parameter, text)))
            except typer.BadParameter:
                continue

    assert len(numeric) > 100
    assert [] == accepted


def test_no_whole_number_may_have_a_thousands_separator() -> None:
    for path, parameter in parameters_of_type(int):
        with pytest.raises(typer.BadParameter, match="can mean 1000 or 1"):
            value_of(path, parameter, "1.000")


def test_every_fractional_option_but_a_weight_is_a_duration() -> None:
    durations = [(path, parameter) for path, parameter in parameters_of_type(float) if parameter.name != "weight"]

    assert {90.0} == {value_of(path, parameter, "1m30s") for path, parameter in durations}


def test_every_path_expands_the_home_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    files = [(path, each) for path, each in parameters_of_type(str) if each.metavar in ("FILE", "FILE...", "OUT")]

    assert {tmp_path / "x"} == {Path(str(value_of(path, each, "~/x"))) for path, each in (*parameters_of_type(Path), *files)}


@pytest.mark.parametrize(
    ("path", "name", "text", "expected"),
    [
        ("up", "engine", "Raft", "raft"),
        ("sim", "engine", "ZAB", "zab"),
        ("chaos run", "engine", "KRaft", "kraft"),
        ("verify", "model", "Register", "register"),
        ("bench", "kind", "GET", "get"),
        ("bench", "size", "4 KiB", 4096),
        ("locks", "kind", "Semaphore", "semaphore"),
        ("transactions doctor", "mode", "XA", "xa"),
        ("transactions resolve", "outcome", "Rolled_Back", "rolled-back"),
        ("transactions messages keep", "mib", "1GiB", 1024),
        ("certificates create", "days", "90d", 90),
        ("put", "key", "~/Key 30s", "~/Key 30s"),
    ],
)
def test_an_option_accepts_its_usual_forms(path: str, name: str, text: str, expected: object) -> None:
    value = value_of(path, next(each for each in COMMANDS[path].params if each.name == name), text)

    assert expected == getattr(value, "value", value)


@pytest.mark.parametrize("words", ["--help", "get --help", "chaos delay --help"])
def test_the_help_shows_no_type_beside_a_flag(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert 0 == run(words.split())
    assert "bool" not in capsys.readouterr().out.lower()


class Zeros(io.RawIOBase):
    """An input that never ends."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        buffer[:] = bytes(len(buffer))
        return len(buffer)


@pytest.mark.parametrize(
    ("words", "code", "limit"),
    [
        ("put key", 5, "1,536 KiB"),
        ("put key --file /dev/zero", 5, "1,536 KiB"),
        ("txn", 5, "8 MiB"),
        ("user password ada", 2, "64 KiB"),
        ("node --check --config /dev/zero", 2, "4 MiB"),
        ("proxy /dev/zero", 2, "4 MiB"),
        ("chaos run /dev/zero", 64, "4 MiB"),
        ("verify - --model register", 65, "64 MiB"),
    ],
)
def test_an_endless_input_is_refused_with_the_limit(
    words: str, code: int, limit: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(Zeros())))

    assert code == run(words.split())
    assert f"limit of {limit}" in capsys.readouterr().err


def test_a_transaction_is_split_into_words_as_a_shell_does() -> None:
    rng = Random(1)
    for _ in range(5000):
        phrase = "".join(rng.choices("ab  \t\n'\"\\#", k=rng.randrange(10)))
        try:
            expected = shlex.split(phrase, comments=True)
        except ValueError:
            with pytest.raises(UsageError):
                list(split_words(phrase))
        else:
            assert expected == list(split_words(phrase)), phrase


def test_the_keywords_of_a_transaction_may_have_any_letter_case() -> None:
    parsed = parse(["IF: # a comment", "Absent Key", "THEN Put Key Value LEASE=7"])

    assert [commands.absent(b"Key")] == parsed.conditions
    assert [commands.put(b"Key", b"Value", lease=7)] == [operation for _, operation in parsed.then]


@pytest.mark.parametrize("quote", ["", "'", '"'])
def test_the_work_of_parsing_a_transaction_does_not_grow_with_each_character(quote: str) -> None:
    """A parser that appends character by character, as shlex does, copies the word each time."""
    value, profile = "v" * 20_000, cProfile.Profile()
    parsed = profile.runcall(parse, [f"then put key {quote}{value}{quote}"])

    assert [commands.put(b"key", value.encode())] == [operation for _, operation in parsed.then]
    assert sum(entry.callcount for entry in profile.getstats()) < 1000


def test_every_unit_of_the_memory_limit_is_a_power_of_1024() -> None:
    assert {2 << 30} == set(map(_bytes_of, ("2G", "2GB", "2 gb", "2GiB", "2048MB")))


def test_the_directory_of_a_local_cluster_accepts_the_usual_path_forms() -> None:
    assert Path("/srv/local") == Invocation(environment={"QUORATE_LOCAL": "/srv/local\r"}).directory()
    with pytest.raises(UsageError, match="cannot expand `~` in '~nobody-of-this-name/x'"):
        Invocation(environment={}, data="~nobody-of-this-name/x").directory()
