"""The `quorate` command as a person types it: real processes, a real cluster, real output and exit codes."""

import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.process import identity_of
from tests.support.cluster.processes import wait_complete
from tests.support.terminal import RUN_S, Terminal, succeeded
from tests.support.waiting import wait_until


@pytest.fixture
def own(tmp_path: Path, engine: str) -> Iterator[Terminal]:
    """A directory without a cluster."""
    terminal = Terminal(tmp_path / "cluster", engine)
    try:
        yield terminal
    finally:
        terminal.clean_up()


@pytest.fixture
def started(own: Terminal) -> Terminal:
    """Three running nodes."""
    succeeded(own.up("--set", "timing.election_timeout_ms=3000"))
    wait_complete(LocalCluster.open(own.directory, attached=False))
    return own


def read_until(process: subprocess.Popen[str], words: str) -> str:
    assert process.stdout is not None
    seen = ""
    for line in process.stdout:
        seen += line
        if words in line:
            return seen
    raise AssertionError(f"{words!r} did not come; it said {seen!r}")


def pids(terminal: Terminal) -> list[int]:
    return [node.pid for node in LocalCluster.open(terminal.directory).record.nodes.values()]


def test_up_shows_the_cluster_and_status_agrees(started: Terminal) -> None:
    status = started("status")

    assert 0 == status.code
    assert ["n1", "n2", "n3"] == [line.split()[0] for line in status.out.splitlines()[1:4]]
    assert "3 of 3 voters are up; 1 more can fail." in status.out
    up_again = started("up", "--detach")
    assert (0, True) == (up_again.code, "The cluster is already running (3 nodes)." in up_again.out)


def test_the_key_commands_read_and_write_keys(started: Terminal) -> None:
    put = started("put", "keys/a", "one")

    assert (0, True) == (put.code, put.out.startswith("revision "))
    assert (0, "one\n", "") == started("get", "keys/a")
    assert (1, "", "no key 'keys/none'\n") == started("get", "keys/none")
    assert 0 == started("put", "keys/b", typed=b"from a pipe").code
    assert (0, "keys/a\tone\nkeys/b\tfrom a pipe\n", "") == started("range", "keys/")
    assert 0 == started("cas", "keys/a", "one", "two").code
    assert 1 == started("cas", "keys/a", "one", "three").code
    assert (0, "two\n", "") == started("get", "keys/a", "--consistency", "leader")
    assert (0, True) == ((ran := started("del", "--prefix", "keys/")).code, ran.out.startswith("deleted 2, "))
    assert 1 == started("range", "keys/").code


def test_a_transaction_is_read_from_standard_input(started: Terminal) -> None:
    text = b"if absent txn/lock\nthen\n  put txn/lock me\nelse\n  get txn/lock\n"

    assert 0 == started("txn", typed=text).code
    second = started("txn", typed=text)

    assert (1, True) == (second.code, "get txn/lock: me" in second.out)


def test_a_watch_shows_past_and_new_changes(started: Terminal) -> None:
    revision = int(started("put", "watched/a", "1").out.split()[1])
    watching = started.begin("watch", "watched/", "--prefix", "--from-revision", str(revision), "--count", "3", "--json")
    read_until(watching, '"watched/a"')

    started("put", "watched/b", "2")
    started("del", "watched/a")
    out, err = watching.communicate(timeout=RUN_S)

    assert 0 == watching.returncode
    assert f"from revision {revision};" in err
    assert [("put", "watched/b"), ("delete", "watched/a")] == [
        (event["change"], event["key"]) for event in map(json.loads, out.splitlines())
    ]


def test_ctrl_c_ends_a_watch_without_an_error(started: Terminal) -> None:
    watching = started.begin("watch")
    assert watching.stderr is not None and watching.stderr.readline().startswith("watching every key from revision ")

    watching.send_signal(signal.SIGINT)
    out, err = watching.communicate(timeout=RUN_S)

    assert (0, "", "") == (watching.returncode, out, err)


def test_keys_are_deleted_with_their_lease(started: Terminal) -> None:
    lease = started("lease", "grant", "60").out.strip()
    started("put", "leased", "x", "--lease", lease)

    assert [lease, "60", "s", "leased"] == started("lease", "list", "--keys").out.splitlines()[1].split()
    assert 0 == started("lease", "keep-alive", lease, "--once").code
    assert 0 == started("lease", "revoke", lease).code
    assert 1 == started("get", "leased").code
    assert 1 == started("lease", "revoke", lease).code


def test_members_and_the_leader_are_shown_and_leadership_is_transferred(started: Terminal) -> None:
    members = started.json("member", "list")
    assert isinstance(members, list)
    assert ["n1", "n2", "n3"] == [member["name"] for member in members if member["voter"]]
    before = started.json("leader")
    assert isinstance(before, dict)
    other = next(member["name"] for member in members if member["name"] != before["leader"])

    moved = started("leader", "transfer", other)

    assert (0, True) == (moved.code, moved.out.startswith(f"{other} is now the leader"))
    after = started.json("leader")
    assert isinstance(after, dict)
    assert other == after["leader"] and after["term"] > before["term"]


def test_a_snapshot_can_be_taken_manually(started: Terminal) -> None:
    started("put", "snapped", "x")

    taken = started.json("snapshot", "n2")

    assert isinstance(taken, dict)
    assert taken["index"] > 0 and taken["size"] > 0


def test_a_short_benchmark_runs(started: Terminal) -> None:
    figures = started.json("bench", "mixed", "--ops", "200", "--in-flight", "8")

    assert isinstance(figures, dict)
    assert 200 == figures["operations"] and not figures["errors"]
    assert 0 < figures["p50_ms"] <= figures["p99_ms"] <= figures["max_ms"]


@pytest.mark.failover
def test_a_killed_node_is_shown_as_down_and_the_others_serve(started: Terminal) -> None:
    started("put", "survives", "yes")

    assert 0 == started("kill", "leader").code

    assert (0, "yes\n", "") == started("get", "survives")
    status = started("status")
    assert 0 == status.code
    [down] = [line.split()[0] for line in status.out.splitlines() if line.split()[1:2] == ["down"]]
    assert f"2 of 3 voters are up; 0 more can fail. Run `quorate start {down}`." in status.out
    again = started("start", down)
    assert (0, f"Started {down}.\n") == (again.code, again.out)


def test_without_a_majority_the_error_says_what_to_start(started: Terminal) -> None:
    started("kill", "n1", "n2")
    try:
        wait_until(lambda: started("status").code, "n3 steps down, if it was the leader")
        ran = started("put", "k", "v", "--timeout", "1")
        status = started("status")
    finally:
        assert 0 == started("start").code

    assert 3 == ran.code
    assert "start the other nodes with `quorate start n1 n2`" in ran.err
    assert 3 == status.code
    assert "No leader: 1 of 3 nodes is responding." in status.out
    assert 0 == started("put", "k", "v", "--timeout", "20").code


def test_a_paused_node_is_shown_as_such(started: Terminal) -> None:
    leader = started.json("leader")
    assert isinstance(leader, dict)
    other = next(name for name in ("n1", "n2", "n3") if name != leader["leader"])

    started("kill", other, "--signal", "STOP")
    try:
        status = started("status")
    finally:
        assert 0 == started("kill", other, "--signal", "CONT").code

    assert [other, "paused"] in [line.split()[:2] for line in status.out.splitlines()]


def test_logs_are_readable_and_json_on_request(started: Terminal) -> None:
    text = started("logs", "n1", "--lines", "1000")
    assert (0, True) == (text.code, "listening" in text.out)
    assert [] == [line for line in text.out.splitlines() if line.split()[1] != "n1"]
    assert "event" in json.loads(started("logs", "n1", "--lines", "1", "--json").out)


def test_killing_and_starting_nodes_supports_json_output(started: Terminal) -> None:
    assert {"signal": "KILL", "nodes": ["n3"]} == started.json("kill", "n3")
    refused = started("kill", "n1", "n3")
    back = started.json("start", "n3")

    assert (2, "") == (refused.code, refused.out)
    assert {"started": ["n3"], "added": None} == back
    assert {"started": [], "added": None} == started.json("start")
    up = started.json("up", "--detach")
    assert isinstance(up, dict)
    assert ([], 3, LocalCluster.open(started.directory).endpoints) == (up["started"], up["answering"], up["endpoints"])


def test_continuous_status_prints_one_document_per_line(started: Terminal) -> None:
    watching = started.begin("status", "--watch", "--json")
    assert watching.stdout is not None
    lines = [watching.stdout.readline() for _ in range(2)]

    watching.send_signal(signal.SIGINT)
    out, err = watching.communicate(timeout=RUN_S)

    assert (0, "") == (watching.returncode, err)
    assert [["n1", "n2", "n3"]] * len(lines) == [[node["node"] for node in json.loads(line)["nodes"]] for line in lines]
    assert out == "" or json.loads(out.splitlines()[-1])


def test_endpoints_take_precedence_over_the_local_cluster(started: Terminal) -> None:
    started("put", "reached", "yes")
    endpoints = LocalCluster.open(started.directory).endpoints

    named = Terminal(started.directory.with_name("nothing"))

    assert 3 == named("get", "reached").code
    assert (0, "yes\n", "") == named("get", "reached", "--endpoints", endpoints)
    assert (0, "yes\n", "") == named("--endpoints", endpoints, "get", "reached")
    named.environment["QUORATE_ENDPOINTS"] = endpoints.split(",")[1]
    assert (0, "yes\n", "") == named("get", "reached")
    status = named("status")
    assert (0, True) == (status.code, "3 of 3 voters are up" in status.out)


def test_up_applies_each_option_or_refuses_it(own: Terminal) -> None:
    first = ["--set", "timing.lease_ms=150"]
    changes = [["--set", "timing.lease_ms=160"], ["--faults"], ["--groups", "orders"], ["--tls"], ["--etcd"]]
    succeeded(own.up("--nodes", "1", *first))
    before = (own.directory / "cluster.json").read_text()
    for words in changes:
        ran = own("up", "--detach", *words)
        assert (True, True) == (ran.code != 0, "down`" in ran.err), ran
    succeeded(own("up", "--detach", *first))
    assert before == (own.directory / "cluster.json").read_text()

    succeeded(own("down"))
    for _ in range(2):
        succeeded(own("up", "--detach", *(word for words in changes for word in words)))
    succeeded(own("--group", "orders", "put", "a", "1"))
    succeeded(own("down"))
    assert "n1 has its own value of services.etcd.listen" in own("up", "--detach", "--set", "services.etcd.listen=127.0.0.1:1").err
    succeeded(own("up", "--detach", "--set", "access.mode=open"))
    assert "running without the requested access.mode" in own("up", "--detach", "--tls").err


def test_data_survives_down_and_up(own: Terminal) -> None:
    assert 0 == own.up("--nodes", "1", "--set", "timing.lease_ms=150").code
    own("put", "kept", "yes")

    down = own("down")

    assert (0, "Stopped n1.\n") == (down.code, down.out)
    assert {"directory": str(own.directory), "stopped": [], "removed": "nothing"} == own.json("down")
    assert 3 == own("status").code
    assert "start the cluster with `quorate up`" in own("get", "kept").err
    wrong = own("up", "--nodes", "3")
    assert (2, True) == (wrong.code, "has 1 node, not 3" in wrong.err)
    assert 0 == own("up", "--detach").code
    assert (0, "yes\n", "") == own("get", "kept")
    assert 2 == own("down", "--wipe").code, "--yes is required without a terminal"
    assert {"directory": str(own.directory), "stopped": ["n1"], "removed": "all"} == own.json("down", "--wipe", "--yes")
    assert not own.directory.exists()


def voters(terminal: Terminal) -> list[str]:
    """Returns the voters according to the leader."""
    replies = [status.groups["default"] for status in LocalCluster.open(terminal.directory).statuses().values() if status is not None]
    return [member.name for group in replies if group.role == "leader" for member in group.members if member.voter]


@pytest.mark.failover
def test_a_fourth_node_joins_and_a_wiped_one_is_replaced(own: Terminal) -> None:
    assert 0 == own.up().code
    own("put", "kept", "yes")

    added = own("start", "--new")
    assert (0, True) == (added.code, "n4 is a member" in added.out), added
    wait_until(lambda: voters(own) == ["n1", "n2", "n3", "n4"], "n4 votes")
    assert (0, "yes\n", "") == own(
        "get", "kept", "--consistency", "local", "--endpoints", LocalCluster.open(own.directory).client_address("n4")
    )

    own("kill", "n2")
    LocalCluster.open(own.directory).wipe("n2")
    back = own("start", "n2")
    assert (3, True) == (back.code, "quorate member replace n2" in back.err), back
    assert "n2 came back with a different disk: run `quorate member replace n2`." in own("status").out

    assert 0 == own("member", "replace", "n2").code
    wait_until(lambda: voters(own) == ["n1", "n2", "n3", "n4"], "n2 votes again")
    assert 0 == own("member", "remove", "n4").code
    wait_until(lambda: voters(own) == ["n1", "n2", "n3"], "n4 no longer votes")
    assert "Not a member: n4" in own("status").out
    own("kill", "n4")
    assert "The cluster is already running (3 nodes).\n" == own("start").out
    fifth = own.json("start", "--new", "--learner")
    assert isinstance(fifth, dict)
    assert (["n5"], "n5", False) == (fifth["started"], fifth["added"]["name"], fifth["added"]["promote"])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_up_in_the_foreground_stops_its_nodes_at_a_signal(own: Terminal, number: signal.Signals) -> None:
    up = own.begin("up", "--engine", own.engine, "--nodes", "1")
    read_until(up, "export QUORATE_ENDPOINTS")
    [pid] = pids(own)

    up.send_signal(number)
    out, err = up.communicate(timeout=RUN_S)

    assert (0, "") == (up.returncode, err)
    assert "Stopped. The data is kept" in out
    assert identity_of(pid) is None


def test_nodes_of_a_foreground_up_do_not_outlive_its_kill_9(own: Terminal) -> None:
    up = own.begin("up", "--engine", own.engine, "--nodes", "1")
    read_until(up, "export QUORATE_ENDPOINTS")
    [pid] = pids(own)

    up.kill()
    up.communicate()

    wait_until(lambda: identity_of(pid) is None, "the node ends")


def test_only_one_up_runs_per_directory_and_down_stops_it(own: Terminal) -> None:
    up = own.begin("up", "--engine", own.engine, "--nodes", "1")
    read_until(up, "export QUORATE_ENDPOINTS")

    second = own("up")
    down = own("down")

    assert (5, True) == (second.code, f"another `quorate up` (pid {up.pid})" in second.err)
    assert 0 == down.code
    assert 0 == up.wait(RUN_S)
    up.communicate()


def test_a_mistyped_setting_is_refused_before_anything_starts(own: Terminal) -> None:
    ran = own("up", "--set", "timing.leese_ms=200")

    assert 2 == ran.code
    assert "timing.leese_ms: no such setting; accepted: " in ran.err
    assert not own.directory.exists()


def test_a_node_reports_an_invalid_configuration(own: Terminal, tmp_path: Path) -> None:
    config = tmp_path / "node.toml"
    config.write_text('cluster = "c"\nnode = "n1"\ncolour = "red"\n')

    ran = own("node", "--config", str(config))

    assert (2, "") == (ran.code, ran.out)
    assert "colour: no such setting" in ran.err and "Traceback" not in ran.err
