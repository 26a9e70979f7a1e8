"""Starting, finding, pausing and ending processes that stand in for nodes."""

import os
import shutil
import signal
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.cluster.client.probe import Silent
from quorate.cluster.config.loading import load
from quorate.cluster.local import LocalCluster, LocalError, NoLocalCluster
from quorate.cluster.local.process import Identity, _identity_by_ps, identity_of, is_running
from quorate.errors import Unavailable
from tests.integration.cluster.local.scripted import scripted, wait_ended
from tests.support.forks import in_child
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, wait_until


def test_a_cluster_starts_is_ready_and_knows_its_leader(cluster: LocalCluster) -> None:
    assert ("n1", "n2", "n3") == cluster.start()
    cluster.wait_ready()

    assert "n1" == cluster.wait_leader()
    assert all(cluster.is_running(name) for name in cluster.names)
    assert () == cluster.start(), "running nodes are not restarted"
    assert 3 == len(cluster.endpoints.split(","))


def test_a_node_restarts_after_sigkill(cluster: LocalCluster) -> None:
    cluster.start()
    first = cluster.pid("n2")

    cluster.kill("n2")

    assert -signal.SIGKILL == cluster.exit_code("n2")
    assert 0 == cluster.pid("n2")
    assert ("n2",) == cluster.start()
    cluster.wait_ready("n2")
    assert cluster.pid("n2") not in (0, first)


def test_a_graceful_stop_exits_with_0(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()

    cluster.stop()

    assert [0, 0, 0] == [cluster.exit_code(name) for name in cluster.names]


def test_a_node_that_does_not_stop_is_killed(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", nodes=1, settings={"script": {"deaf": True}}, command=scripted()) as cluster:
        cluster.start()
        cluster.wait_ready()

        cluster.stop(timeout_s=0.1)

        assert -signal.SIGKILL == cluster.exit_code("n1")


def test_a_paused_node_does_not_answer_and_can_be_resumed_or_stopped(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()

    cluster.pause("n1")

    assert cluster.record.nodes["n1"].paused
    assert cluster.statuses(timeout_s=0.1)["n1"] is None
    cluster.resume("n1")
    assert cluster.status("n1", timeout_s=PATIENCE_S).ready
    cluster.pause("n1")
    cluster.stop("n1")
    assert 0 == cluster.exit_code("n1")


@pytest.mark.full
def test_ensure_running_restarts_every_failed_node(cluster: LocalCluster) -> None:
    """n1 is healthy, n2 was killed, the replica of n3 has stopped although its process lives."""
    cluster.configure("n3", {"script": {"failed": True}})
    cluster.start()
    cluster.wait_ready()
    first = {name: cluster.pid(name) for name in cluster.names}
    cluster.kill("n2")
    cluster.configure("n3", {"script": {"failed": False}})

    assert () == cluster.start("n1", "n3"), "their processes run"
    assert ("n2", "n3") == cluster.ensure_running()
    cluster.wait_ready()
    assert {"n1"} == {name for name in cluster.names if cluster.pid(name) == first[name]}
    assert () == cluster.ensure_running()


def test_a_removed_node_starts_only_if_it_is_named(cluster: LocalCluster) -> None:
    cluster.directory.record_removed("n3", removed=True)

    assert ("n1", "n2") == cluster.start()
    cluster.wait_ready()
    assert () == cluster.ensure_running()
    assert ("n3",) == cluster.ensure_running("n3")
    assert cluster.client_address("n3") not in cluster.endpoints
    cluster.stop()
    assert not cluster.is_running("n3")


def test_a_node_that_accepts_connections_and_answers_nothing_is_restarted(cluster: LocalCluster) -> None:
    cluster.configure("n2", {"script": {"mute": True}})
    cluster.start("n2")
    hanging = cluster.pid("n2")

    def is_silent() -> bool:
        with pytest.raises(Unavailable) as raised:
            cluster.status("n2", timeout_s=0.05)
        return raised.type is Silent

    wait_until(is_silent, "n2 accepts connections")
    assert ("n2",) == cluster.ensure_running("n2", silent_s=0.05)
    assert hanging != cluster.pid("n2")


def test_ensure_running_resumes_a_paused_node(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()
    first = cluster.pid("n2")
    cluster.pause("n2")

    assert ("n2",) == cluster.ensure_running("n2")
    cluster.wait_ready("n2")
    assert first == cluster.pid("n2")


def test_a_node_that_exits_at_once_is_reported_with_the_end_of_its_log(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", nodes=1, settings={"script": {"exit": 7}}, command=scripted()) as cluster:
        cluster.start()
        wait_ended(cluster.record.nodes["n1"].pid)

        with pytest.raises(LocalError, match=r"n1 terminated with exit code 7(.|\n)*the disk is on fire"):
            cluster.wait_ready()


@pytest.mark.full
def test_a_timeout_names_the_node(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()
    cluster.pause("n2")

    with pytest.raises(LocalError, match=r"n2 is not ready after 0\.01 s: "):
        cluster.wait_ready("n2", timeout_s=0.01)


def test_a_cluster_is_reopened_from_its_directory(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()

    again = LocalCluster.open(cluster.directory.path)

    assert (cluster.endpoints, cluster.pid("n2")) == (again.endpoints, again.pid("n2"))
    again.kill("n2")
    assert not cluster.is_running("n2")


def test_a_forked_child_that_leaves_the_block_does_not_stop_the_parents_nodes(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()

    def leave() -> int:
        with cluster:
            pass
        return cluster.pid("n1")

    assert cluster.pid("n1") == in_child(leave)


def test_attached_nodes_exit_with_their_parent_although_its_forked_child_survives(tmp_path: Path) -> None:
    program = f"""
import os, sys, time
from pathlib import Path
from quorate.cluster.local import LocalCluster
from tests.integration.cluster.local.scripted import scripted
cluster = LocalCluster.create({str(tmp_path / "c")!r}, nodes=1, command=scripted())
cluster.start()
cluster.wait_ready()
child = os.fork()
if not child:
    os.close(1)
    sys.stdin.read()
    os._exit(0)
print(cluster.pid("n1"), flush=True)
os._exit(0)
"""
    starter = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert starter.stdin is not None and starter.stdout is not None
    with starter.stdin:  # the child lives until this is closed
        wait_ended(int(starter.stdout.read()))
    starter.stdout.close()
    starter.wait()


def test_a_reused_pid_is_not_mistaken_for_the_node(cluster: LocalCluster) -> None:
    mine = identity_of(os.getpid())
    assert mine is not None
    with cluster.directory.changing() as record:
        record.nodes["n1"] = replace(record.nodes["n1"], pid=mine.pid, started="another/1")

    assert not cluster.is_running("n1")
    cluster.kill("n1")
    assert is_running(mine)


@pytest.mark.skipif(shutil.which("ps") is None, reason="no ps on this machine")
def test_processes_are_identified_without_procfs() -> None:
    mine = _identity_by_ps(os.getpid())

    assert mine == _identity_by_ps(os.getpid())
    assert mine is not None and mine.started
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    assert _identity_by_ps(child.pid) is None


def test_a_zombie_does_not_count_as_running() -> None:
    child = subprocess.Popen([sys.executable, "-c", ""])
    wait_ended(child.pid)

    assert not is_running(Identity(child.pid, "anything"))
    child.wait()


def test_attached_nodes_exit_with_their_parent_even_after_sigkill(tmp_path: Path) -> None:
    program = (
        "import sys; from pathlib import Path; from quorate.cluster.local import LocalCluster\n"
        "from tests.integration.cluster.local.scripted import scripted\n"
        "cluster = LocalCluster.create(Path(sys.argv[1]), nodes=2, command=scripted())\n"
        "cluster.start(); cluster.wait_ready(); print('ready', flush=True); sys.stdin.read()\n"
    )
    root = ROOT
    starter = subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "c")], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=root
    )
    assert starter.stdout is not None and b"ready\n" == starter.stdout.readline()
    cluster = LocalCluster.open(tmp_path / "c")
    pids = [cluster.pid(name) for name in cluster.names]
    assert all(pids)

    starter.kill()
    starter.communicate()

    for pid in pids:
        wait_ended(pid)


def test_detached_nodes_outlive_their_parent(tmp_path: Path) -> None:
    program = (
        "import sys; from pathlib import Path; from quorate.cluster.local import LocalCluster\n"
        "from tests.integration.cluster.local.scripted import scripted\n"
        "cluster = LocalCluster.create(Path(sys.argv[1]), nodes=1, attached=False, command=scripted(attached=False))\n"
        "cluster.start(); cluster.wait_ready()\n"
    )
    subprocess.run([sys.executable, "-c", program, str(tmp_path / "c")], cwd=ROOT, check=True)

    with LocalCluster.open(tmp_path / "c") as cluster:
        assert cluster.status("n1", timeout_s=PATIENCE_S).ready


def test_a_node_is_recorded_although_its_parent_was_killed_while_starting_the_next(tmp_path: Path) -> None:
    program = (
        "import os, sys; from pathlib import Path; from quorate.cluster.local import LocalCluster\n"
        "from tests.integration.cluster.local.scripted import scripted\n"
        "command = lambda config: os.kill(os.getpid(), 9) if 'n2' in str(config) else scripted(attached=False)(config)\n"
        "LocalCluster.create(Path(sys.argv[1]), nodes=2, attached=False, command=command).start()\n"
    )
    ran = subprocess.run([sys.executable, "-c", program, str(tmp_path / "c")], cwd=ROOT, check=False)
    assert -signal.SIGKILL == ran.returncode

    with LocalCluster.open(tmp_path / "c", command=scripted()) as cluster:
        assert [True, False] == [cluster.is_running(name) for name in cluster.names]
        assert ("n2",) == cluster.start()
        cluster.wait_ready()


def test_a_node_whose_parent_died_before_recording_its_pid_is_found_and_stopped(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()
    pid = cluster.pid("n1")
    with cluster.directory.changing() as record:
        record.nodes["n1"] = replace(record.nodes["n1"], pid=0, started="", spawning=True)

    again = LocalCluster.open(cluster.directory.path, command=scripted())

    assert pid == again.pid("n1")
    assert () == again.start()
    again.kill("n1")
    wait_ended(pid)


def test_the_generated_node_configuration_is_valid(cluster: LocalCluster) -> None:
    cluster.configure("n2", {"timing": {"lease_ms": 200}, "faults": {"files": True}})
    cluster.configure_all({"timing": {"lease_ms": 300, "heartbeat_ms": 50}})
    cluster.start()

    config = load(cluster.directory.node_path("n2") / "node.toml")

    assert ("n2", 200, 50, True) == (config.node, config.timing.lease_ms, config.timing.heartbeat_ms, config.faults.files)
    assert {"n1", "n2", "n3"} == set(config.members)
    assert 300 == load(cluster.directory.node_path("n1") / "node.toml").timing.lease_ms


def test_an_additional_node_waits_to_be_added_and_does_not_bootstrap(cluster: LocalCluster) -> None:
    name = cluster.add_node()
    cluster.start(name)

    values = tomllib.loads((cluster.directory.node_path(name) / "node.toml").read_text("utf-8"))

    assert ("n4", True) == (name, values["join"])
    assert {"n1", "n2", "n3"} == set(values["members"])


def test_a_second_cluster_in_one_directory_is_refused(cluster: LocalCluster) -> None:
    with pytest.raises(LocalError, match="already contains a local cluster"):
        LocalCluster.create(cluster.directory.path)


def test_a_directory_without_a_cluster_says_how_to_get_one(tmp_path: Path) -> None:
    with pytest.raises(NoLocalCluster, match="start one with `quorate up`"):
        LocalCluster.open(tmp_path / "nothing")


@pytest.mark.parametrize("text", ["not json", '{"format": 99}', '{"format": 1, "nodes": {"n1": {"colour": 1}}}', '{"format": 1}'])
def test_a_damaged_record_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)

    with pytest.raises(LocalError, match=r"cluster\.json"):
        LocalCluster.open(tmp_path)


def test_a_wiped_node_has_lost_its_data_and_nothing_else(cluster: LocalCluster) -> None:
    cluster.data_path("n2").mkdir(parents=True)
    (cluster.data_path("n2") / "log").write_bytes(b"x")
    cluster.start("n2")

    with pytest.raises(LocalError, match="n2 is running"):
        cluster.wipe("n2")
    cluster.kill("n2")
    cluster.wipe("n2")

    assert not cluster.data_path("n2").exists()
    assert cluster.log_path("n2").exists()


def test_an_interrupted_wipe_leaves_no_partial_data_directory(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node refuses a partial directory, so `wipe-disk` could never recover from one."""
    data = cluster.data_path("n2")
    data.mkdir(parents=True)
    (data / "log").write_bytes(b"x")
    with monkeypatch.context() as killed:
        killed.setattr("shutil.rmtree", lambda *args, **options: None)
        cluster.wipe("n2")

    assert not data.exists()

    data.mkdir()
    cluster.wipe("n2")

    assert [] == [each.name for each in data.parent.iterdir() if each.name.startswith("data")]


def test_destroy_removes_only_its_own_files(cluster: LocalCluster) -> None:
    cluster.start()
    (cluster.directory.path / "notes.txt").write_text("mine")

    cluster.destroy()

    assert ["notes.txt"] == [path.name for path in cluster.directory.path.iterdir()]


def test_an_unknown_node_is_named_with_those_that_exist(cluster: LocalCluster) -> None:
    with pytest.raises(LocalError, match=r"unknown node 'n9'; the nodes of this cluster are n1, n2, n3"):
        cluster.kill("n9")


def test_only_one_up_holds_a_directory(cluster: LocalCluster) -> None:
    other = LocalCluster.open(cluster.directory.path)
    cluster.directory.acquire_up_lock()

    with pytest.raises(LocalError, match=rf"another `quorate up` \(pid {os.getpid()}\)"):
        other.directory.acquire_up_lock()
    assert other.directory.is_up_lock_held()
    cluster.directory.release_up_lock()
    assert not other.directory.is_up_lock_held()


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_wiped_initial_member_of_a_grown_cluster_waits_to_be_added(tmp_path: Path, is_restored: bool) -> None:
    with LocalCluster.create(tmp_path / "c", nodes=1, command=scripted()) as cluster:
        cluster.start()
        cluster.kill()
        for name, file in ((cluster.add_node(), "groups.json"), ("n1", "restored.backup" if is_restored else "lock")):
            cluster.data_path(name).mkdir(parents=True, exist_ok=True)
            (cluster.data_path(name) / file).touch()
        cluster.start("n1")

        assert is_restored != tomllib.loads(cluster.directory.config_path("n1").read_text("utf-8"))["join"]
