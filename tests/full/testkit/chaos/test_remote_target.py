"""Chaos commands, runs and scripts on a cluster that they know only by its endpoints and its proxy."""

import asyncio
import signal
import subprocess
import sys

import pytest

from quorate.cluster.targets.remote import RemoteCluster
from quorate.sync import connect
from quorate.testkit.chaos import FaultInjector, record, scenario_files
from quorate.testkit.chaos.checks.node_failures import UNSEEN, explain_exit
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.faults.links import ProxyClient
from tests.full.testkit.chaos.scripts import FOLDER, play
from tests.support.cluster.processes import running_cluster
from tests.support.runs import require_passed
from tests.support.terminal import COMMAND, Terminal, succeeded
from tests.support.waiting import until, wait_until


@pytest.fixture
def remote(tmp_path):
    with running_cluster(tmp_path / "remote", proxied=True, settings={"timing": {"election_timeout_ms": 1500}}) as cluster:
        yield cluster


@pytest.fixture
def quorate(tmp_path):
    return Terminal(tmp_path / "unused")


def options(cluster):
    return "--endpoints", cluster.client_address("n1"), "--proxy", cluster.proxy_address


def keys(cluster):
    with connect(cluster.endpoints, timeout=30) as client:
        return [item.key for item in client.scan(prefix="")]


def test_a_run_waits_for_a_short_fault_and_tests_the_named_cluster(remote, quorate, tmp_path):
    succeeded(quorate(*options(remote), "chaos", "drop", "10%", "--for", "15s"))
    done = subprocess.run(
        [*COMMAND, *options(remote), "chaos", "run", "jitter-and-reorder", "--out", tmp_path], capture_output=True, text=True
    )
    made = record.read(tmp_path / "run.json")

    require_passed(made.verdict, made.reasons)
    assert done.stderr.startswith(f"Target: the cluster at {remote.client_address('n1')}\n")
    assert (remote.names, 1500, []) == (made.nodes, made.election_timeout_ms, keys(remote))
    assert made.command.endswith(" ".join(options(remote)))
    assert remote.status("n1").groups["default"].revision > 100


def test_a_remote_target_does_not_claim_to_know_why_a_node_restarted(remote):
    target = RemoteCluster([remote.client_address("n1")])
    target.endings.check("n2", target.process("n2"))
    remote.restart("n2")
    remote.wait_ready()
    target.endings.check("n2", target.process("n2"))

    assert [UNSEEN] == [explain_exit(each, []) for each in target.endings.unexpected]


async def test_a_node_or_proxy_that_stays_silent_has_a_foreign_fault(remote, monkeypatch):
    reports = []
    target = RemoteCluster([remote.client_address("n1")], proxy=remote.proxy_address)
    async with FaultInjector(target) as injector, injector.watching(reports.append):
        with monkeypatch.context() as patch:
            patch.setattr(ProxyClient, "faults", lambda _: asyncio.Event().wait())
            remote.pause("n2")
            await until(lambda: len(reports) > 1, "both are reported")
            remote.resume("n2")
        await until(lambda: not injector._ledger.active_foreign, "both respond again")

    assert [f"A foreign fault is active: {name} did not respond to the run." for name in ("n2", "the fault proxy")] == sorted(reports)


def test_the_proxy_of_another_cluster_is_refused(remote, quorate, tmp_path):
    with running_cluster(tmp_path / "other", nodes=1) as other:
        ran = quorate("--endpoints", other.endpoints, "--proxy", remote.proxy_address, "chaos", "run", "one-way")

    assert (64, True) == (ran.code, "belongs to another cluster" in ran.err), ran


def test_healing_restores_the_client_links_that_it_needs_itself(remote, quorate):
    through_proxy = "--endpoints", remote.proxied_addresses["n1"], "--proxy", remote.proxy_address
    succeeded(quorate(*through_proxy, "chaos", "refuse", "--link", "client:n1", "--for", "10m"))

    assert quorate.json(*through_proxy, "chaos", "heal")["healed"]


def test_healing_does_not_promote_a_learner_of_another_cluster(remote, quorate):
    succeeded(quorate("--endpoints", remote.endpoints, "member", "remove", "n3"))
    succeeded(quorate("--endpoints", remote.endpoints, "member", "add", "n3", "--client", remote.client_address("n3"), "--learner"))
    succeeded(quorate(*options(remote), "chaos", "heal"))

    assert ["n3"] == [member.name for member in remote.status(remote.wait_leader()).groups["default"].members if not member.voter]


def test_a_terminated_script_heals_the_cluster_and_removes_its_keys(remote, quorate):
    def faults():
        return quorate.json(*options(remote), "chaos", "status")["transactions"]

    with subprocess.Popen([sys.executable, FOLDER / "reordering.py", *options(remote), "--seconds", "10"]) as script:
        wait_until(lambda: faults() and keys(remote), "the script has injected a fault and written keys")
        script.send_signal(signal.SIGTERM)

    assert (130, {}, []) == (script.returncode, faults(), keys(remote))


def test_a_script_refuses_a_target_that_cannot_have_its_faults(remote):
    done = play("leader_kill", *options(remote))

    assert (64, True) == (done.returncode, "needs control of the nodes' processes" in done.stderr), done
    assert 0 == remote.status("n1").groups["default"].revision


def test_a_run_does_not_risk_the_keys_of_a_cluster_that_it_did_not_start(quorate, tmp_path):
    with running_cluster(tmp_path / "used", settings={"faults": {"files": True, "admin": True}}) as cluster:
        succeeded(quorate(*cluster.options, "put", "mine", "kept"))
        ran = quorate(*cluster.options, "chaos", "run", "control-lying-disks", "--out", str(tmp_path / "out"))

    assert (5, True) == (ran.code, "could destroy the keys" in ran.err), ran


async def test_replicas_are_compared_at_one_index_although_they_are_never_seen_at_the_same_one(remote):
    class BusyNodes:
        async def ask(self, name, *_, **__):
            return {"index": int(name[1:]), "digest": name}

    replicas = await ClusterUnderTest.running(scenario_files.named("one-way"), "", remote).replicas(BusyNodes())

    assert (set(remote.names), 1) == (set(replicas), len(set(replicas.values())))


def test_healing_without_the_proxy_reports_the_link_fault_that_remains(remote, quorate):
    succeeded(quorate(*options(remote), "chaos", "delay", "1ms", "--for", "10m"))
    ran = quorate("--endpoints", remote.endpoints, "chaos", "heal")

    assert (1, True) == (ran.code, "add --proxy" in ran.out), ran


def test_a_clock_fault_is_healed_by_the_id_that_the_status_shows(quorate, tmp_path):
    with running_cluster(tmp_path / "one", nodes=1, settings={"faults": {"files": True, "admin": True}}) as cluster:
        where = "--endpoints", cluster.endpoints
        clock, disk = (quorate.json(*where, "chaos", *fault.split(), "--for", "10m") for fault in ("clock n1 +1s", "slow-disk n1 1ms"))
        succeeded(quorate(*where, "chaos", "heal", clock["id"]))

        assert [disk["id"]] == [each["id"] for each in quorate.json(*where, "status")["faults"]["active"]]
