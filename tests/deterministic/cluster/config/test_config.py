"""Configuration: file, then environment, then flags; every mistake is named before anything starts."""

from pathlib import Path

import pytest

from quorate.cli.main import main
from quorate.cluster.config.loading import load, unknown_variables
from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.wire.tcp import split_address

FILE = """
cluster = "demo"
node = "n1"
data = "/var/lib/quorate"
[peer]
listen = "127.0.0.1:7101"
[client]
listen = "127.0.0.1:7001"
[log]
snapshot_mib = 64
[members.n1]
number = 1
peer = "127.0.0.1:7101"
client = "127.0.0.1:7001"
[members.n2]
number = 2
peer = "127.0.0.1:7102"
client = "127.0.0.1:7002"
"""


@pytest.fixture(autouse=True)
def _no_settings_around(monkeypatch: pytest.MonkeyPatch) -> None:
    import os

    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    made = tmp_path / "node.toml"
    made.write_text(FILE)
    return made


def refused(path: Path, **flags: object) -> str:
    with pytest.raises(ConfigError) as error:
        load(path, flags)
    return error.value.message


def test_settings_missing_from_the_file_get_their_defaults(path: Path) -> None:
    config = load(path)

    assert ("demo", "n1", Path("/var/lib/quorate")) == (config.cluster, config.node, config.data)
    assert 64 == config.log.snapshot_mib
    assert 1_000 == config.timing.election_timeout_ms
    assert ("n1", "n2") == config.configuration({"n1": "a", "n2": "b"}).names


def test_the_environment_wins_over_the_file_and_flags_over_both(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_CLUSTER", "from-environment")
    monkeypatch.setenv("QUORATE_LOG__SEGMENT_MIB", "8")
    monkeypatch.setenv("QUORATE_TIMING__HEARTBEAT_MS", "50")
    config = load(path, {"cluster": "from-flags", "timing": {"heartbeat_ms": 70}})

    assert "from-flags" == config.cluster
    assert (8, 64) == (config.log.segment_mib, config.log.snapshot_mib), "overriding one setting keeps the rest of its section"
    assert 70 == config.timing.heartbeat_ms
    assert "from-environment" == load(path).cluster


def test_empty_and_unrelated_environment_variables_are_ignored(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_CLUSTER", "")
    monkeypatch.setenv("QUORATE_ENDPOINTS", "127.0.0.1:7001")

    assert "demo" == load(path).cluster


def test_a_node_needs_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "CLUSTER": "demo",
        "NODE": "n1",
        "DATA": "/tmp/x",
        "PEER__LISTEN": "127.0.0.1:1",
        "CLIENT__LISTEN": "127.0.0.1:2",
        "JOIN": "true",
    }.items():
        monkeypatch.setenv(f"QUORATE_{name}", value)

    assert load(None).join


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ({"colour": 1}, ["colour: no such setting", "accepted: cluster, node, data"]),
        ({"log": {"colour": 1}}, ["log.colour: no such setting", "segment_mib, snapshot_mib, keep_mib"]),
        ({"members": {"n3": {"colour": 1}}}, ["members.n3.colour: no such setting", "number, peer, client"]),
        ({"members": {"join": True}}, ["members.join: join is a top-level setting", "precede the first [section]"]),
        ({"log": {"routes": '{"n1": "n1:7001"}'}}, ["log.routes: no such setting"]),
        ({"log": {"insecure": True}}, ["log.insecure: insecure is a top-level setting"]),
        ({"peer": {"port": 1}}, ["peer.port: no such setting", "listen, advertise"]),
        ({"log": {"snapshot_mib": "much"}}, ["log.snapshot_mib", "integer", "'much'"]),
        ({"log": {"snapshot_mib": 0}}, ["log.snapshot_mib", "greater than or equal to 1"]),
        ({"log": 5}, ["log:", "got 5"]),
        ({"engine": "paxosish"}, ["engine", "'raft'"]),
        ({"logging": {"level": "loud"}}, ["logging.level", "'debug', 'info', 'warning' or 'error'"]),
        ({"peer": {"listen": "7101"}}, ["peer.listen", "host:port"]),
        ({"peer": {"listen": "h:70000"}}, ["peer.listen", "0 to 65535"]),
        ({"node": "n 1"}, ["node", "letters, digits"]),
        ({"timing": {"heartbeat_ms": 600}}, ["timing", "election_timeout_ms must be at least"]),
        ({"timing": {"lease_ms": 2_000}}, ["timing", "lease_ms must be greater than heartbeat_ms"]),
        ({"node": "n9"}, ["n9 is not listed (listed members: n1, n2)", "join = true"]),
        ({"members": {"n2": {"number": 1}}}, ["every member must have a unique number"]),
        ({"members": {"n2": {"number": 256}}}, ["members.n2.number", "255"]),
    ],
)
def test_every_invalid_setting_is_reported_with_the_accepted_values(path: Path, flags: dict[str, object], words: list[str]) -> None:
    output = refused(path, **flags)

    assert all(word in output for word in (str(path), *words)), output


def test_all_configuration_errors_are_reported_together(path: Path) -> None:
    output = refused(path, colour=1, log={"snapshot_mib": 0})

    assert "colour" in output and "snapshot_mib" in output


def test_a_missing_setting_is_named(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('cluster = "demo"')

    assert "node: required" in refused(tmp_path / "node.toml")


@pytest.mark.parametrize("value", ["{", "n1", "[1]"])
def test_a_variable_that_cannot_be_read_is_an_error_of_that_setting(path: Path, monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("QUORATE_MEMBERS", value)

    assert "members" in refused(path)


def test_unusable_configuration_files_are_named_in_the_error(tmp_path: Path) -> None:
    assert "specify an existing file" in refused(tmp_path / "no-such.toml")

    (tmp_path / "broken.toml").write_text("cluster = ")

    assert "not valid TOML" in refused(tmp_path / "broken.toml")

    (tmp_path / "binary.toml").write_bytes(b"\xff\xfe")

    assert "not valid TOML" in refused(tmp_path / "binary.toml")
    assert "directory" in refused(tmp_path).lower()


@pytest.mark.parametrize(
    ("address", "parts"),
    [("h:1", ("h", 1)), ("[::1]:80", ("::1", 80)), (":80", ("0.0.0.0", 80)), ("127.0.0.1:0", ("127.0.0.1", 0))],
)
def test_an_address_is_a_host_and_a_port(address: str, parts: tuple[str, int]) -> None:
    assert parts == split_address(address)


@pytest.mark.parametrize("address", ["", "h", "h:", "h:x", "h:-1", "h:65536", "h:1:", "80"])
def test_an_invalid_address_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match="host:port"):
        split_address(address)


def test_the_advertised_address_is_the_one_published(path: Path) -> None:
    config: NodeConfig = load(path, {"peer": {"listen": "0.0.0.0:7101", "advertise": "n1.example:7101"}})

    assert ("n1.example:7101", "127.0.0.1:7001") == (config.peer_address, config.client_address)


def test_a_wildcard_address_is_not_advertised(path: Path) -> None:
    wild = {"peer": {"listen": "0.0.0.0:7101"}, "client": {"listen": "[::]:7001"}}
    config = load(path, wild)

    assert ("127.0.0.1:7101", "127.0.0.1:7001") == (config.peer_address, config.client_address), "as `members` says"
    output = refused(path, node="n3", join=True, **wild)
    assert "peer.advertise: required, because 0.0.0.0:7101 is a wildcard address that other machines cannot dial" in output
    assert "client.advertise: required" in refused(path, node="n3", join=True, client={"listen": ":7001"})


def test_a_mistyped_variable_is_reported_with_the_nearest_setting() -> None:
    given = {"QUORATE_ENGIN": "zab", "QUORATE_LOG_SEGMENT_MIB": "8", "quorate_engine": "zab", "QUORATE_ENDPOINTS": "n1:1", "PATH": "/bin"}

    assert [
        "QUORATE_ENGIN is not a setting and has no effect; the closest match is QUORATE_ENGINE",
        "QUORATE_LOG_SEGMENT_MIB is not a setting and has no effect; the closest match is QUORATE_LOG__SEGMENT_MIB",
    ] == list(unknown_variables(given))


def test_kubernetes_service_variables_are_not_reported_as_typos() -> None:
    service = {"SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": "7001", "SERVICE_PORT_CLIENT": "7001", "PORT": "tcp://10.0.0.1:7001"}
    port = {"PORT_7001_TCP": "tcp://10.0.0.1:7001", "PORT_7001_TCP_PROTO": "tcp", "PORT_7001_TCP_ADDR": "10.0.0.1"}

    assert [] == list(unknown_variables({f"QUORATE_{name}": value for name, value in {**service, **port}.items()}))
    assert 1 == len(list(unknown_variables({"QUORATE_PORT": "7001"})))


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (["log.colour=1"], "log.colour: no such setting"),
        (["machine=typewriter"], "unknown state machine 'typewriter'"),
        (["peer.advertise=10.0.0.1:7101"], "members.n1.peer is 127.0.0.1:7101, but n1 advertises 10.0.0.1:7101"),
        (["members.n2.peer=10.0.0.2:7101"], "cannot reach n1 at 127.0.0.1:7101; set peer.advertise"),
    ],
)
def test_the_configuration_check_fails_on_any_warning(
    path: Path, capsys: pytest.CaptureFixture[str], settings: list[str], words: str
) -> None:
    options = [option for setting in settings for option in ("--set", setting)]

    assert 2 == main(["node", "--check", "--config", str(path), *options])
    assert words in capsys.readouterr().err


def test_checking_a_valid_configuration_succeeds_and_starts_nothing(
    path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert 0 == main(["node", "--check", "--config", str(path)])
    assert "The configuration of n1 in cluster demo is valid.\n" == capsys.readouterr().out

    monkeypatch.setenv("QUORATE_ENGIN", "zab")

    assert 2 == main(["node", "--check", "--config", str(path)])
    assert "the closest match is QUORATE_ENGINE" in capsys.readouterr().err


def test_groups_are_names_or_tables_and_inherit_the_nodes_settings(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = load(path, {"priority": 1, "target_priority": 9, "groups": {"orders": {"priority": 9, "machine": "words"}, "users": {}}})

    assert ("orders", "users") == tuple(config.groups)
    assert (9, 9, "words") == (
        config.for_group("orders").priority,
        config.for_group("orders").target_priority,
        config.for_group("orders").machine,
    )
    assert (1, 9, "keyvalue") == (
        config.for_group("users").priority,
        config.for_group("users").target_priority,
        config.for_group("users").machine,
    )
    assert config == config.for_group("default")
    assert ("orders", "users") == tuple(load(path, {"groups": ["orders", "users"]}).groups)
    monkeypatch.setenv("QUORATE_GROUPS", '["a", "b"]')
    assert ("a", "b") == tuple(load(path).groups)


@pytest.mark.parametrize(
    ("groups", "words"),
    [
        (["orders", "orders"], "duplicate group names: orders"),
        (["default"], "always exists"),
        ([".."], "begin with a letter"),
        (["_orders"], "group names that begin with '_' are reserved for services"),
        (["a/b"], "got 'a/b'"),
        (["größe"], "ASCII"),
        ([7], "string"),
        ({"orders": {"prio": 1}}, "groups.orders.prio: no such setting; accepted: machine, priority, target_priority"),
        ({"orders": {"priority": 5}}, "groups.orders.target_priority: -1 is below this node's priority 5"),
    ],
)
def test_an_invalid_group_is_reported_with_the_accepted_values(path: Path, groups: object, words: str) -> None:
    assert words in refused(path, groups=groups)


def test_priorities_of_a_group_are_refused_if_the_engine_does_not_support_them(path: Path) -> None:
    assert "groups.orders.priority: not supported, because zab elects" in refused(
        path, engine="zab", groups={"orders": {"priority": 1, "target_priority": 1}}
    )
