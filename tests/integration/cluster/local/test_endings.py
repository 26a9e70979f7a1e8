"""The detection of nodes that exited without being asked to stop."""

import os
import signal

from quorate.cluster.local import LocalCluster
from tests.integration.cluster.local.scripted import wait_ended


def end_from_outside(cluster: LocalCluster, name: str) -> None:
    pid = cluster.pid(name)
    os.kill(pid, signal.SIGKILL)
    wait_ended(pid)


def test_a_requested_stop_is_not_an_unexpected_exit(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()
    cluster.kill("n1")
    cluster.stop("n2")
    cluster.start()
    cluster.restart("n3")

    assert () == cluster.endings.unexpected


def test_an_unexpected_exit_is_found_even_after_a_restart(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()
    with cluster.log_path("n2").open("a") as log:
        log.write('AssertionError: two leaders of one term\n{"level": "info", "event": "peer lost"}\n')
    end_from_outside(cluster, "n2")
    cluster.start("n2")
    with cluster.log_path("n2").open("a") as log:
        log.write("restarted\n")
    [found] = cluster.endings.unexpected

    assert ("n2", "its process ended") == (found.node, found.what)
    assert found.log[-1].endswith("AssertionError: two leaders of one term")


def test_an_unexpected_exit_is_found_even_after_a_later_kill(cluster: LocalCluster) -> None:
    cluster.start()
    end_from_outside(cluster, "n3")
    cluster.kill()

    assert ["n3"] == [found.node for found in cluster.endings.unexpected]


def test_each_process_counts_once_and_one_that_was_never_seen_alive_does_not(cluster: LocalCluster) -> None:
    cluster.start()
    end_from_outside(cluster, "n1")
    later = LocalCluster.open(cluster.directory.path, attached=False)
    for _ in range(2):
        for each in (cluster, later):
            each.endings.check("n1", each.process("n1"))

    assert (1, 0) == (len(cluster.endings.unexpected), len(later.endings.unexpected))


def test_a_replica_that_stopped_counts_unless_its_process_was_asked_to_stop(cluster: LocalCluster) -> None:
    cluster.start()
    process = cluster.process("n1")
    cluster.endings.stopped("n1", process, "default: stopped: OSError: no space.")
    cluster.kill()
    cluster.endings.stopped("n1", process, "again")
    cluster.endings.stopped("n2", cluster.process("n2"), "too late")

    assert ["its replica stopped: default: stopped: OSError: no space"] == [found.what for found in cluster.endings.unexpected]


def test_an_unexpected_exit_is_found_even_if_a_supervisor_restarts_the_node(cluster: LocalCluster) -> None:
    cluster.start()
    observer = LocalCluster.open(cluster.directory.path, attached=False)
    observer.check_exits()
    end_from_outside(cluster, "n1")
    cluster.start()
    observer.check_exits()

    assert ["n1"] == [found.node for found in observer.endings.unexpected]
