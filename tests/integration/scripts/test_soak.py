"""The checks of scripts/soak detect what they are meant to detect."""

import importlib
import sys
from collections import Counter

import pytest

from quorate import embedded
from quorate.transactions import Outcome
from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "scripts"))
ledgers, resources, rounds, sleepers = (
    importlib.import_module(f"soaking.{name}") for name in ("ledgers", "resources", "rounds", "sleepers")
)


@pytest.mark.parametrize("resource", ["memory_mib", "heap_mib", "disk_mib", "files", "tasks"])
@pytest.mark.parametrize(
    ("usage_at", "is_leak"),
    [
        (lambda minute: 100 + minute / 5, True),
        (lambda minute: minute / 5 + 20 * (minute == 80), True),
        (lambda minute: min(minute, 70), False),
        (lambda minute: 3 * (minute % 17), False),
    ],
    ids=["steady growth", "growth below a peak", "growth that ends", "sawtooth"],
)
def test_only_growth_that_continues_is_a_leak(resource, usage_at, is_leak):
    scale = 4 if resource == "memory_mib" else 1
    samples = [resources.Sample(minute, {"n1": {"pid": 1, resource: scale * usage_at(minute)}}) for minute in range(121)]

    assert is_leak == resources.report(samples)


@pytest.mark.parametrize(
    ("usage_at", "is_leak"),
    [
        (lambda minute: {"heap_mib": round(100 + 2 * minute / 60, 1)}, True),
        (lambda minute: {"heap_mib": 100 + 6 * minute / 60, "retained_mib": 3 * minute / 60}, True),
        (lambda minute: {"heap_mib": 100 + 3 * minute / 60, "retained_mib": 3 * minute / 60}, False),
        (lambda minute: {"heap_mib": 100 + (minute > 30) + (minute > 45)}, False),
        (lambda minute: {"heap_mib": 100 + 2 * minute / 60, "pid": minute // 5}, False),
    ],
    ids=["2 MiB per hour", "more than is retained", "retained outcomes", "two resized tables", "different processes"],
)
def test_one_hour_shows_a_slow_leak(usage_at, is_leak):
    samples = [resources.Sample(1.5 * number, {"n1": {"pid": 1} | usage_at(1.5 * number)}) for number in range(1, 41)]

    assert is_leak == resources.report(samples)


async def test_the_audit_finds_a_group_that_stays_awake_and_a_write_that_it_lost(tmp_path, monkeypatch):
    async def metric(address, series):
        return [address in asleep]

    monkeypatch.setattr(sleepers, "metric", metric)
    async with embedded(tmp_path) as client:
        sleeper, asleep = sleepers.Sleeper(client, "default", "abc"), "a"
        assert not await sleeper.wake()
        asleep = "ab"
        assert await sleeper.wake()
        assert "does not fall asleep" in (await sleeper.problems())[0]
        asleep = "abc"
        assert [] == await sleeper.problems()
        await client.delete_prefix(sleepers.PREFIX)
        assert "has lost the write" in (await sleeper.problems())[0]


@pytest.mark.parametrize(
    ("outcome", "accepted"),
    [
        (Outcome.COMMITTED, [(1, 1)]),
        (Outcome.ROLLED_BACK, [(0, 0)]),
        (Outcome.UNKNOWN, [(0, 0), (1, 1)]),
        (Outcome.MIXED, []),
        (Outcome.ROLLING_BACK, []),
    ],
)
def test_the_audit_accepts_only_ledgers_that_match_a_final_outcome(outcome, accepted):
    cases = [(left, right) for left in range(3) for right in range(3)]

    assert accepted == [case for case in cases if not ledgers.discrepancies({7: outcome}, [Counter([7] * each) for each in case])]


def test_the_audit_finds_a_reservation_that_was_left_behind():
    assert "-7" in ledgers.discrepancies({7: Outcome.ROLLED_BACK}, [Counter([-7]), Counter()])[0]


def test_the_spared_node_is_partitioned_but_never_killed():
    faults = {text for text, _ in rounds.scenario_of(1, spares_a_node=True).random.faults}

    assert "isolate leader" in faults
    assert {"n2", "n3"} == {text.split()[1] for text in faults if text.startswith(("kill", "stop", "restart", "wipe"))}


@pytest.mark.parametrize("number", [1, 5])
def test_no_member_is_added_again_while_member_numbers_are_scarce(number):
    verbs = {text.split()[0] for text, _ in rounds.scenario_of(number, spares_a_node=False, may_rejoin=False).random.faults}

    assert {"kill"} == verbs & {"kill", "remove", "learner", "wipe-disk", "roll-back-disk"}
