"""The names of faults in earlier releases keep working, and keep their places in the lists from which seeds draw."""

import pytest

from quorate.testkit.engine_simulator.engines.raft_view import RAFT
from quorate.testkit.engine_simulator.scenario import Scenario
from quorate.testkit.fault_names import ENGINE_FAULTS, NODE_FAULTS, recorded, resolve

ENGINE_IDENTIFIERS = """crash crash_within crash_at crash_loop crash_all pause isolate isolate_leader halves one_way bridge ring minority
    flapping swizzle flaky_link slow_link thin_link corrupt_link drop_first reset heal slow_disk stall_disk fail_disk full_disk flip_bit
    wipe_disk drift jump transfer add_learner promote remove"""
NODE_IDENTIFIERS = """crash crash_within crash_all pause isolate isolate_leader halves one_way bridge ring minority flapping swizzle
    flaky_link slow_link thin_link reset heal slow_disk fail_disk drift transfer snapshot shorten_log roll_back_disk clone
    stall_disk damage_snapshot corrupt_state stop"""


@pytest.mark.parametrize(
    ("names", "identifiers"), [(ENGINE_FAULTS, ENGINE_IDENTIFIERS), (NODE_FAULTS, NODE_IDENTIFIERS)], ids=["engine", "node"]
)
def test_simulated_faults_keep_their_order_and_their_identifiers(names: tuple[str, ...], identifiers: str) -> None:
    assert identifiers.split() == [recorded(name) for name in names]
    assert names == tuple(resolve(identifier) for identifier in identifiers.split())


@pytest.mark.parametrize(
    ("alias", "command"),
    [
        ("crash n1", "kill n1"),
        ("lose n1", "kill n1 --lose-unsynced"),
        ("tear n1", "kill n1 --torn-tail"),
        ("jump n2 50", "clock n2 50"),
        ("drift n2 900000", "clock n2 drift 900000"),
        ("halves n1 / n2 n3", "partition n1 / n2 n3"),
        ("one_way n1 / n2 n3", "one-way n1 / n2 n3"),
    ],
)
def test_an_alias_in_a_scenario_has_the_effect_of_its_command(alias: str, command: str) -> None:
    def output(fault: str) -> str:
        restart = "restart n1\n" if command.startswith("kill") else ""
        commands = f"cluster 3\nelect n1\nhold n1\npropose n1 a\n{fault}\n{restart}run 20\nlog\n----\n"
        return Scenario(RAFT).run(commands).removeprefix(commands)

    assert output(command) == output(alias)
