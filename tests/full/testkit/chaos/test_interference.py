"""Injectors, runs and scripts on a local cluster whose faults a second program ends, or adds to."""

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos import FaultInjector, parse, record
from quorate.testkit.chaos.faults.kinds import NotAFault
from quorate.testkit.chaos.faults.links import ProxyClient
from quorate.testkit.chaos.record import RunVerdict
from tests.full.testkit.chaos.scripts import FOLDER, RUN_S, play
from tests.support.runs import require_passed
from tests.support.testkit.chaos import interference
from tests.support.testkit.chaos.interference import ENDED_EARLY, FOREIGN, LEGITIMATE, TTL_S
from tests.support.waiting import until


@pytest.fixture
def theirs(cluster):
    with LocalCluster.open(cluster.directory.path) as opened:
        yield opened


@pytest.mark.parametrize(("text", "action"), [*ENDED_EARLY, ("wipe-disk n2", "heal")])
async def test_a_fault_that_another_program_ends_is_noticed(cluster, theirs, text, action):
    await interference.check_early_end(cluster, theirs, text, action, lambda: (theirs.proxy.kill(), theirs.start()))


@pytest.mark.parametrize(("text", "description"), FOREIGN)
async def test_a_foreign_fault_is_noticed_and_is_not_healed(cluster, theirs, text, description):
    await interference.check_foreign(cluster, theirs, text, description)


@pytest.mark.parametrize(("first", "second"), [*LEGITIMATE, ("clock n2 +1s", "wipe-disk n2")])
async def test_faults_of_one_injector_do_not_interfere_with_each_other(cluster, first, second):
    await interference.check_legitimate(cluster, first, second)


async def test_a_fault_is_observed_once_more_before_it_is_ended(cluster, theirs, injector, monkeypatch):
    monkeypatch.setattr("quorate.testkit.chaos.faults.observer.POLL_S", TTL_S)
    async with injector.watching(print):
        injection = await injector.begin(parse("pause n2"), ttl_s=TTL_S)
        theirs.resume("n2")

        assert (await injector.end(injection)).was_cut_short


async def test_the_end_of_a_fault_does_not_undo_what_another_program_did_to_the_node(cluster, theirs, injector):
    async with injector.watching(print):
        killed = await injector.begin(parse("kill n2"))
        theirs.start("n2")
        await until(lambda: killed.was_cut_short, "the start is noticed")
        theirs.kill("n2")
        theirs.pause("n3")
        with pytest.raises(NotAFault, match="another command has paused n3"):
            await injector.begin(parse("pause n3"))
        await injector.end(await injector.begin(parse("pause n1,n3")))
        await injector.end(killed)

    assert ["down", "paused"] == [cluster.process(name).state for name in ("n2", "n3")]


async def test_healing_ends_an_own_fault_whose_end_did_not_reach_the_node(cluster, injector):
    injection = await injector.begin(parse("clock n2 +1s"), ttl_s=TTL_S)
    del injector.ongoing[injection.id]

    assert (await injector.heal(own_only=True)).healed
    assert (await injector.status()).nodes["n2"].devices.is_healthy


@contextmanager
def started(*words):
    with subprocess.Popen([sys.executable, *map(str, words)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def chaos_run(cluster, folder, *faults, seconds=10):
    steps = [{"at": f"{at}s", "for": f"{seconds - at}s", "fault": fault} for at, fault in enumerate(faults)]
    scenario = {"name": "one", "doc": "It lasts.", "duration": f"{seconds}s", "schedule": steps, "expect": {"converge_within": "10s"}}
    (folder / "one.yaml").write_text(json.dumps(scenario))
    return started("-m", "quorate.cli.main", *cluster.options, "chaos", "run", folder / "one.yaml", "--out", folder / "run")


async def link_faults(cluster):
    async with ProxyClient(cluster.proxy_address) as proxy:
        return [each["id"] for each in await proxy.faults()]


async def output_of(process):
    return (await asyncio.to_thread(process.communicate, timeout=RUN_S))[0]


async def test_a_run_whose_fault_was_healed_says_so_and_does_not_pass(cluster, theirs, tmp_path):
    with chaos_run(cluster, tmp_path, "isolate leader") as run:
        assert any(", for 10 s" in line for line in run.stdout)
        async with ProxyClient(theirs.proxy_address) as proxy:
            await proxy.heal(verify=False)
        output = await output_of(run)
    made = record.read(tmp_path / "run" / "run.json")
    [band] = made.faults

    assert (2, RunVerdict.INCONCLUSIVE) == (run.returncode, made.verdict), output
    assert band.end_ms < band.planned_end_ms and "(ended early)" in output
    assert band.ended_early in made.reasons[0] and band.ended_early in (tmp_path / "run" / "report.html").read_text()


async def test_a_run_is_not_blamed_for_nodes_that_another_program_killed_and_leaves_them_down(cluster, theirs, tmp_path):
    with chaos_run(cluster, tmp_path, "delay 1ms") as run:
        assert any(", for 10 s" in line for line in run.stdout)
        theirs.kill("n2")
        output = await output_of(run)
    made = record.read(tmp_path / "run" / "run.json")

    assert (2, RunVerdict.INCONCLUSIVE) == (run.returncode, made.verdict), output
    assert [("kill", ("n2",), None)] == [(band.kind, band.nodes, band.end_ms) for band in made.foreign_faults]
    assert "foreign: n2 was killed or stopped" in output and "did not converge" in output
    assert ([], False) == (await link_faults(cluster), cluster.is_running("n2"))


async def test_a_run_whose_kill_ends_its_own_clock_fault_passes_and_records_that(cluster, tmp_path):
    with chaos_run(cluster, tmp_path, "clock n2 +1s", "kill n2", seconds=15) as run:
        await output_of(run)
    made = record.read(tmp_path / "run" / "run.json")

    require_passed(made.verdict, made.reasons)
    assert made.faults[0].ended_early.endswith("`kill n2` ended it.") and made.faults[0].end_ms < made.faults[1].end_ms


async def test_a_run_and_a_script_refuse_to_start_during_a_foreign_fault(cluster, injector, tmp_path):
    injection = await injector.begin(parse("learner n2"))
    with chaos_run(cluster, tmp_path, "delay 1ms") as run:
        output = await output_of(run)
    script = await asyncio.to_thread(play, "jitter", *cluster.options)

    assert (5, 64) == (run.returncode, script.returncode), output + script.stderr
    assert all("faults are already active: learner n2" in each for each in (output, script.stderr))
    assert [f"{injection.fault}"] == (await injector.status()).member_faults


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_script_heals_only_its_own_faults(cluster, injector, is_interrupted):
    with started(FOLDER / "jitter.py", *cluster.options, "--seconds", 4) as script:
        await until(lambda: link_faults(cluster), "the script has injected a fault")
        foreign = await injector.begin(parse("delay 1ms --link client>n1"), ttl_s=TTL_S)
        if is_interrupted:
            script.send_signal(signal.SIGINT)
        output = await output_of(script)

    assert (130 if is_interrupted else 2, [foreign.id]) == (script.returncode, await link_faults(cluster)), output
    assert is_interrupted or "\nINCONCLUSIVE: " in output


async def test_a_script_does_not_blame_the_cluster_for_a_partition_that_was_healed(cluster):
    with started(FOLDER / "cap.py", *cluster.options) as script:
        await until(lambda: link_faults(cluster), "the script has injected its fault")
        async with FaultInjector(cluster) as other:
            await other.heal()
        output = await output_of(script)

    assert (2, True) == (script.returncode, "something else ended it" in output), output
