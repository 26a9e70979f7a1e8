"""Injectors and scripts on a Compose project whose faults a second program ends, or adds to."""

import asyncio
import os
import sys
from unittest.mock import patch

import pytest

from quorate.cluster.targets import ComposeCluster
from quorate.testkit.chaos import FaultInjector, parse
from tests.full.docker.compose import TEST_S, Compose, missing
from tests.full.testkit.chaos.scripts import FOLDER
from tests.support.testkit.chaos import interference
from tests.support.testkit.chaos.interference import ENDED_EARLY, FOREIGN, LEGITIMATE, TTL_S
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]


@pytest.fixture(scope="module")
def shared(image, tmp_path_factory):
    compose = Compose(image=image)
    compose.environment["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))
    try:
        compose.up()
        yield compose
    finally:
        compose.destroy()


@pytest.fixture
async def compose(shared):
    """The project, healed and selected for this process."""
    with patch.dict(os.environ, shared.environment):
        async with FaultInjector(ComposeCluster()) as injector:
            assert (await injector.heal()).healed
        yield shared


@pytest.mark.exhaustive(keep=6)
@pytest.mark.parametrize(("text", "action"), ENDED_EARLY)
async def test_a_fault_that_another_program_ends_is_noticed(compose, text, action):
    await interference.check_early_end(ComposeCluster(), ComposeCluster(), text, action, lambda: compose.run("restart", "proxy"))


@pytest.mark.parametrize(("text", "description"), FOREIGN)
async def test_a_foreign_fault_is_noticed_and_is_not_healed(compose, text, description):
    await interference.check_foreign(ComposeCluster(), ComposeCluster(), text, description)


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize(("first", "second"), LEGITIMATE)
async def test_faults_of_one_injector_do_not_interfere_with_each_other(compose, first, second):
    await interference.check_legitimate(ComposeCluster(), first, second)


@pytest.mark.parametrize("command", ["kill", "restart"])
async def test_a_container_that_docker_ends_has_a_foreign_fault(compose, command):
    reports = []
    async with FaultInjector(ComposeCluster()) as injector, injector.watching(reports.append):
        await asyncio.to_thread(compose.run, command, "n2")
        await until(lambda: reports, "the exit is noticed")

    assert ["A foreign fault is active: n2 was killed or stopped."] == reports


async def test_an_interrupted_script_heals_only_its_own_faults(compose):
    async with FaultInjector(ComposeCluster()) as injector:

        async def link_faults():
            return (await injector.status()).transactions

        script = await asyncio.create_subprocess_exec(sys.executable, FOLDER / "jitter.py", "--compose", "--seconds", "10")
        try:
            await until(link_faults, "the script has injected a fault")
            await injector.begin(parse("pause n2"), ttl_s=TTL_S)
        finally:
            script.terminate()
            await script.wait()
        view = await injector.status()
        await injector.heal()

    assert (130, {}, "paused") == (script.returncode, view.transactions, view.nodes["n2"].process)


async def test_a_kill_that_a_restart_policy_undoes_is_noticed(compose):
    """The node exits as in a power failure, and nothing asks Docker to keep it down."""
    ours, container = ComposeCluster(), compose.container("n2")
    compose.shell(f"docker update --restart always {container}")
    try:
        async with FaultInjector(ours) as injector, injector.watching(print):
            with patch.object(ours, "kill"):  # As when Docker is between two starts of the container, so that there is nothing to kill.
                injection = await injector.begin(parse("kill n2 --torn-tail"))
            await until(lambda: injection.was_cut_short, "the restart is noticed")
    finally:
        compose.shell(f"docker update --restart no {container}")
