"""Every setting accepts the usual forms of its value, and `node --check` finds the addresses and data paths that cannot work."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from random import Random
from types import NoneType, UnionType
from typing import Annotated, Literal, Union, get_args, get_origin

import pytest
from pydantic import BaseModel, BeforeValidator, Field

from quorate.cli.dispatch import run
from quorate.cluster.config.data_location import location_warning
from quorate.cluster.config.loading import load, load_with_origin
from quorate.cluster.config.setting_values import Converter, WrittenFloat, load_values
from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.node.rpc.client import decode_change
from quorate.cluster.node.services import settings_of_services
from quorate.cluster.storage.directory import DataDirectory
from quorate.errors import BadRequest
from quorate.testkit.proxy import serving

NODE = """cluster = "example"
node = "n1"
data = "n1"
peer.listen = "127.0.0.1:7101"
client.listen = "127.0.0.1:7001"
http.listen = "127.0.0.1:7201"
[members]
n1 = { number = 1, peer = "127.0.0.1:7101", client = "127.0.0.1:7001" }
n2 = { number = 2, peer = "127.0.0.1:7102", client = "127.0.0.1:7002" }
"""


class Cache(BaseModel):
    """The settings of a service that declares no bounds."""

    ttl_s: float = 1
    flush_ms: int = 1
    size_bytes: int | None = None
    folder: Path | None = None
    policy: Literal["lru", "fifo"] = "lru"


@pytest.fixture(autouse=True)
def directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("home", "etc", "first", "second"):
        (tmp_path / name).mkdir()
    for name in [name for name in os.environ if name.startswith(("QUORATE_", "XDG_STATE_HOME"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "first")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "etc/n1.toml").write_text(NODE)
    return tmp_path / "etc/n1.toml"


def leaves(kind: object, names: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], object]]:
    """Yields the names and the type of each setting. A table has one entry."""
    origin, arguments = get_origin(kind), [each for each in get_args(kind) if each is not NoneType]
    if origin in (Annotated, Union, UnionType):
        yield from leaves(arguments[0], names)
    elif origin is dict:
        yield from leaves(arguments[1], (*names, "n1"))
    elif isinstance(kind, type) and issubclass(kind, BaseModel):
        for name, field in kind.model_fields.items():
            yield from leaves(field.annotation, (*names, name))
    else:
        yield names, kind


SETTINGS = [
    (model, names, kind)
    for model in (NodeConfig, serving.ProxyConfig, Cache, *settings_of_services().values())
    for names, kind in leaves(model)
]


def nested(names: tuple[str, ...], value: object) -> dict[str, object]:
    return {names[0]: nested(names[1:], value) if names[1:] else value}


def test_numeric_settings_accept_only_numbers_in_their_range() -> None:
    numeric = [(model, names, kind) for model, names, kind in SETTINGS if kind in (int, float)]
    for model, names, kind in numeric:
        ambiguous = [WrittenFloat("1.000"), "1.000"] if kind is int else []
        for value in (True, "true", float("inf"), "nan", -2, 1 << 64, "1,000", *ambiguous):
            converter = Converter()
            settings = converter.convert(model, nested(names, value))
            try:
                model.model_validate(settings)
                output = ""
            except ValueError as error:
                output = converter.explain(error, model)
            assert f"{'.'.join(names)}: " in output + " ".join(converter.soft_errors), (names, value)

    assert len(numeric) > 15


def test_every_setting_accepts_its_usual_forms(tmp_path: Path) -> None:
    with_units = {"ms": ("1m30s", 90_000), "s": ("500ms", 0.5), "mib": ("1 GiB", 1024), "bytes": ("2Ki", 2048)}
    for model, names, kind in SETTINGS:
        forms = [(each.upper(), each) for each in get_args(kind)] if get_origin(kind) is Literal else []
        forms += [(" YES", True)] if kind is bool else [("~/x", str(tmp_path / "home/x"))] if kind is Path else []
        forms += [with_units.get(names[-1].rpartition("_")[2], (" 3 ", 3))] if kind in (int, float) else []
        written = (*names[:-1], names[-1].title().replace("_", "-"))
        for text, expected in forms:
            assert nested(names, expected) == Converter().convert(model, nested(written, text))


def test_the_file_the_environment_and_the_flags_are_all_converted(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = f'Engine =\u00a0"KRaft"\n{NODE}[Timing]\nelection_timeout_ms = "3s"\nlease_ms = true\n[services.cache]\nsize_bytes = "1MB"'
    file.write_bytes(text.replace("\n", "\r\n").encode("utf-16"))
    monkeypatch.setenv("QUORATE_TIMING__LEASE_MS", "0.4s\r")
    monkeypatch.setenv("QUORATE_CLUSTER", "shop\r")
    monkeypatch.setenv("QUORATE_HTTP__HOSTS", "a.example, b.example")

    config = load(file, {"logging": {"level": "DEBUG"}}, {"cache": Cache})

    assert ("kraft", 3000, 400) == (config.engine, config.timing.election_timeout_ms, config.timing.lease_ms)
    assert ("shop", ("a.example", "b.example"), "debug") == (config.cluster, config.http.hosts, config.logging.level)
    assert 1_000_000 == config.services.cache.size_bytes


def test_a_service_keeps_its_own_aliases_and_readers() -> None:
    class Own(BaseModel):
        size_mib: int = Field(alias="size-mib")
        names: Annotated[list[str], BeforeValidator(lambda text: text.split("/"))]

    loaded = load_values(Own, {"size-mib": "1GiB", "names": "a b/c"})

    assert (1024, ["a b", "c"]) == (loaded.size_mib, loaded.names)


def test_two_spellings_of_one_name_are_refused() -> None:
    with pytest.raises(ValueError, match="Seed: no such setting"):
        load_values(serving.ProxyConfig, {"Seed": 1, "seed": 2, "nodes": {"n1": {"peer": "a:1"}}})


def start_once(directory: Path) -> None:
    DataDirectory.open(directory, cluster="example", node="n1", engine="raft", rng=Random(1)).close()


@pytest.mark.parametrize("value", ["true", "1.000"])
def test_an_ambiguous_size_is_refused_unless_the_node_has_run_with_it(file: Path, value: str) -> None:
    file.write_text(f"log.segment_mib = {value}\n{NODE}")
    with pytest.raises(ConfigError, match=r"log\.segment_mib: "):
        load(file)
    start_once(Path("n1"))

    assert 1 == load(file).log.segment_mib
    assert 2 == run(["node", "--config", str(file), "--check"])


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("127.0.0.1:7201", "http://127.0.0.1:7201", "http.listen: .* is a URL"),
        ("127.0.0.1:7201", "127.0.0.1:7201,127.0.0.2:7201", "http.listen: .* exactly one"),
        ("127.0.0.1:7201", "0.0.0.0:7001", "http.listen: .* already used by client.listen"),
        ("127.0.0.1:7001", "${HOST}:7001", "client.listen: .* unexpanded variable or placeholder"),
        ("127.0.0.1:7102", "localhost:7101", "members.n2.peer: .* also the address of members.n1.peer"),
        ("127.0.0.1:7102", "127.0.0.1:7002", "members.n2.client: .* also the address of members.n2.peer"),
        ("127.0.0.1:7102", "127.0.0.1:7201", "members.n2.peer: .* http.listen"),
        ("127.0.0.1:7102", "127.0.0.1:0", "members.n2.peer: .* from 1 to 65535"),
        ("127.0.0.1:7102", "127.0.0.256:7102", "members.n2.peer: .* nor an IP address"),
        ("127.0.0.1:7002", "0.0.0.0:7002", "members.n2.client: .* cannot be dialed by other machines"),
        ("127.0.0.1:7201", "127.1:7001", "http.listen: .* already used by client.listen"),
        ("127.0.0.1:7002", "192.168.1:7002", "members.n2.client: 192.168.1 is interpreted as 192.168.0.1"),
        ("127.0.0.1:7002", "192.168.001.010:7002", "members.n2.client: .* is interpreted as 192.168.1.8"),
        ("127.0.0.1:7201", "[fe80::1]:7201", "http.listen: .* must include an interface"),
        ("127.0.0.1:7201", "[::ffff:127.0.0.1]:7201", "http.listen: .* write 127.0.0.1"),
        ("127.0.0.1:7002", "224.0.0.1:7002", "members.n2.client: .* multicast"),
        ("[members]", 'routes.n2 = "127.0.0.1:7101"\n[members]', "routes.n2: .* own peer address"),
    ],
)
def test_the_check_names_an_address_that_cannot_work(
    file: Path, old: str, new: str, named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file.write_text(NODE.replace(old, new))

    assert 2 == run(["node", "--config", str(file), "--check"])
    assert re.search(named, capsys.readouterr().err)


@pytest.mark.parametrize("address", [" 127.0.0.1:7002 ", "n2.does-not-resolve.invalid.:7002", "[fe80::1%eth0]:7002", "shop_n2_1:7002"])
def test_the_check_accepts_any_well_formed_address(file: Path, address: str) -> None:
    file.write_text(NODE.replace("127.0.0.1:7002", address))

    assert 0 == run(["node", "--config", str(file), "--check"])


def test_the_check_reads_the_member_file(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    own, _, members = NODE.partition("[members]")
    file.write_text(f'{own}discover.file = "members.toml"')
    Path("members.toml").write_text("[members]" + members.replace("7102", "7101"), "utf-8-sig")

    assert 2 == run(["node", "--config", str(file), "--check"])
    assert "discover.file: members.toml: members.n2.peer" in capsys.readouterr().err


def test_the_proxy_and_membership_changes_check_addresses_too(file: Path) -> None:
    file.write_text('control = "127.0.0.1:9000"\nnodes.n1.peer = "http://a:1"\nnodes.n2.peer = "b:1"\nlinks."n1>n2" = "127.0.0.1:9000"')
    with pytest.raises(ConfigError, match=r"links\.n1>n2: .* already used by control.*nodes\.n1\.peer: .* is a URL"):
        serving.load(file)
    with pytest.raises(BadRequest, match=r"peer address: .* cannot be dialed by other machines"):
        decode_change(["add", "n4", 4, "disk", True, "0.0.0.0:7104", "a:1"])


def test_a_relative_data_path_does_not_lead_to_a_second_directory(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, location, _ = load_with_origin(file, {}, {})
    location.check()
    location.record()
    assert f"creating the new, empty data directory {tmp_path / 'first/n1'}" in location_warning(config.data)
    start_once(config.data)
    location.check()
    assert "" == location_warning(config.data)
    monkeypatch.chdir(tmp_path / "second")

    with pytest.raises(ConfigError, match=f"n1 has data in {tmp_path / 'first/n1'}"):
        load_with_origin(file, {}, {}).location.check()
    load_with_origin(file, {"data": str(tmp_path / "second/n1")}, {}).location.check()


@pytest.mark.parametrize("written", ["n1", "~/n1"])
@pytest.mark.parametrize("command", ["node --check", "node", "restore /dev/null"])
def test_data_beside_the_configuration_file_is_found(file: Path, written: str, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text(NODE.replace('data = "n1"', f'data = "{written}"'))
    start_once(file.parent / written)

    assert 2 == run([*command.split(), "--config", str(file)])
    assert f"n1 has data in {file.parent / written}" in capsys.readouterr().err
    assert [] == os.listdir()


def test_data_in_a_directory_named_like_the_tilde_stays_in_use(file: Path, tmp_path: Path) -> None:
    Path("~/n1").mkdir(parents=True)
    assert tmp_path / "home/n1" == load(file, {"data": "~/n1"}).data
    start_once(Path("~/n1"))

    assert Path("~/n1") == load(file, {"data": "~/n1"}).data
    assert "not in the home directory" in location_warning(Path("~/n1"))


def test_the_home_directory_of_another_user_does_not_lead_to_a_second_directory(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    config, location, _ = load_with_origin(file, {"data": "~/n1"}, {})
    assert f"creating the new, empty data directory {tmp_path / 'home/n1'}" in location.warning()
    location.record()
    start_once(config.data)
    assert "" == location.warning()
    monkeypatch.setenv("HOME", str(tmp_path / "second"))

    with pytest.raises(ConfigError, match=f"n1 has data in {tmp_path / 'home/n1'}"):
        load_with_origin(file, {"data": "~/n1"}, {}).location.check()


@pytest.mark.parametrize("written", ["$HOME/n1", "${STATE_DIRECTORY}", "%h/n1", '"/var/lib/quorate'])
def test_a_variable_in_the_data_path_is_refused_unless_the_node_has_run_with_it(file: Path, written: str) -> None:
    with pytest.raises(ConfigError, match="begins with a variable or a quote"):
        load(file, {"data": written})
    start_once(Path(written))

    assert Path(written) == load(file, {"data": written}).data


def test_the_quotes_of_an_environment_file_are_removed(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"DATA": '"/var/lib/quorate"\r', "ENGINE": "'Zab'", "LOG__SEGMENT_MIB": '"1GiB"'}.items():
        monkeypatch.setenv(f"QUORATE_{name}", value)
    config = load(file)

    assert (Path("/var/lib/quorate"), "zab", 1024) == (config.data, config.engine, config.log.segment_mib)


def test_a_variable_that_is_nested_too_deeply_is_refused(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_LOG", "[" * 100_000)

    with pytest.raises(ConfigError, match="nested too deeply"):
        load(file)


@pytest.mark.parametrize("value", ["true", "1.000"])
def test_the_check_refuses_a_doubtful_size_although_the_node_has_data(file: Path, value: str, capsys: pytest.CaptureFixture[str]) -> None:
    start_once(Path("n1"))

    assert 2 == run(["node", "--config", str(file), "--check", "--set", f"log.segment_mib={value}"])
    assert "log.segment_mib" in capsys.readouterr().err


def test_a_unit_keeps_the_working_directory_of_a_relative_data_path(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert 0 == run(["node", "--config", str(file), "--print-unit"])
    printed = capsys.readouterr()

    assert f"WorkingDirectory={Path.cwd()}" in printed.out.splitlines()
    assert "new, empty data directory" in printed.err


def test_a_unit_is_not_printed_for_data_in_the_home_directory(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text(NODE.replace('data = "n1"', 'data = "~/n1"'))

    assert 2 == run(["node", "--config", str(file), "--print-unit"])
    assert "specify the absolute path" in capsys.readouterr().err
