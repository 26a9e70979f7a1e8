"""Checkpoints let a lease expire despite elections, never make it expire early, and have a bounded cost."""

from random import Random

import pytest

from quorate.cluster.kv import leases
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.leases import CHECKPOINT_LEASES_MAX, CHECKPOINT_MS_MAX, CHECKPOINT_RETRY_MS, SILENT_MS, Deadlines, Renewal
from quorate.cluster.kv_api import codes, commands, decoding
from quorate.cluster.kv_api.limits import LEASES_MAX
from quorate.errors import BadRequest
from tests.contracts.machine import digest, entry, restore

HOUR_MS = 3_600_000


class World:
    """A sequence of leaders, each with its own clock."""

    def __init__(self, version: int = 4) -> None:
        self.machine = KeyValueMachine()
        self.machine.version = version
        self.index, self.term, self.true_ms = 0, 1, 0
        self.due()

    @property
    def now_ms(self) -> int:
        return self.true_ms + self.term * 7_777_777 % 10_000_000

    def commit(self, command: bytes) -> bytes:
        self.index += 1
        return self.machine.apply(entry(self.index, command, self.term))

    def grant(self, id: int, ttl_ms: int) -> None:
        self.commit(commands.encode(commands.lease_grant_with_id(ttl_ms, id, b"")))

    def due(self) -> list[bytes]:
        return list(self.machine.due(self.now_ms, self.term))

    def run(self, duration_ms: int, step_ms: int = 100) -> list[bytes]:
        logged = []
        for _ in range(duration_ms // step_ms):
            self.true_ms += step_ms
            for command in self.due():
                self.commit(command)
                logged.append(command)
        return logged

    def elect(self) -> None:
        self.term += 1
        before = digest(self.machine)
        restore(self.machine, list(self.machine.freeze()()))
        assert before == digest(self.machine)

    def renew(self, id: int) -> Renewal:
        return self.machine.deadlines.renew(id, self.now_ms, self.term)

    def left_ms(self, id: int) -> int:
        return self.machine.deadlines.remaining_ms(id, self.now_ms, self.term)


@pytest.mark.parametrize(("term_ms", "limit_ms"), [(200, 121_000), (1_000, 80_000), (10_000, 80_000), (50_000, 100_000)])
def test_an_abandoned_lease_expires_however_short_the_terms_are(term_ms: int, limit_ms: int) -> None:
    world = World()
    world.grant(1, 60_000)
    while world.machine.leases and world.true_ms <= limit_ms:
        world.run(term_ms)
        world.elect()

    assert 60_000 <= world.true_ms <= limit_ms


def test_a_new_leader_continues_from_the_last_checkpoint_and_ignores_the_time_without_a_leader() -> None:
    world = World()
    world.grant(1, HOUR_MS)
    world.run(HOUR_MS // 2, 1_000)
    world.true_ms += 5 * HOUR_MS
    world.elect()

    assert 0 <= world.left_ms(1) - HOUR_MS // 2 <= CHECKPOINT_MS_MAX


@pytest.mark.parametrize(("count", "expected_ms"), [(1, 10_000), (CHECKPOINT_LEASES_MAX + 1, 2_000)])
def test_the_recorded_time_stands_still_if_the_next_checkpoint_must_remove_the_record(count: int, expected_ms: int) -> None:
    world = World()
    for id in range(1, count + 1):
        world.grant(id, 10_000)
    world.elect()
    while len(world.machine.leases.expiries) < count:
        for command in world.due():
            world.commit(command)
    assert Renewal.PENDING is world.renew(1)
    assert world.due(), "a checkpoint is on its way"

    world.true_ms += 8_000
    for id in range(1, count + 1):
        world.renew(id)

    assert expected_ms == world.machine.deadlines.recorded_ms(count, world.now_ms)


def test_the_recorded_time_stands_still_while_two_checkpoints_in_a_row_are_slow() -> None:
    world = World()
    world.grant(1, 10_000)
    world.elect()
    [recording] = world.due()
    world.true_ms += 7_000
    world.renew(1)
    world.commit(recording)
    between_ms = world.machine.deadlines.recorded_ms(1, world.now_ms)

    assert world.due(), "the checkpoint that removes the record is on its way"
    world.true_ms += 3_000
    world.renew(1)

    assert (10_000, 10_000) == (between_ms, world.machine.deadlines.recorded_ms(1, world.now_ms))


def expires_early(seed: int) -> bool:
    """Delays, reorders, repeats and loses proposals, and compares each lease with what its holder has been promised."""
    rng, world, in_flight, promised = Random(seed), World(), [], {}
    for _ in range(1_500):
        id, draw = rng.randint(1, 2), rng.random()
        lease = world.machine.leases.get(id)
        if lease is None:
            world.grant(id, ttl_ms := rng.choice((3_000, 20_000)))
            promised[id] = world.true_ms + ttl_ms
        elif draw < 0.15:
            left_ms = lease.ttl_ms if world.renew(id) is Renewal.RENEWED else world.machine.deadlines.recorded_ms(id, world.now_ms)
            promised[id] = max(promised[id], world.true_ms + left_ms)
        elif draw < 0.55 and in_flight:
            world.commit(rng.choice(in_flight[-3:]))
        elif draw < 0.65:
            world.term += 1
        elif draw < 0.7:
            world.commit(commands.encode(commands.lease_revoke(id)))
            del promised[id]
        else:
            world.true_ms += rng.choice((10, 100, 1_000, 8_000))
            in_flight += world.due()
        if any(world.true_ms + world.left_ms(id) < until_ms for id, until_ms in promised.items()):
            return True
    return False


def test_no_leader_gives_a_lease_less_time_than_its_holder_was_promised() -> None:
    assert not any(map(expires_early, range(6)))


def test_a_lease_expires_early_if_a_renewal_ignores_the_checkpoint_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Deadlines, "_is_checkpointing", False)
    assert any(map(expires_early, range(6)))


def test_a_lost_checkpoint_is_proposed_again() -> None:
    world = World()
    world.grant(1, 5_000)
    world.elect()
    [lost] = world.due()

    assert [lost] == world.run(CHECKPOINT_RETRY_MS)


def test_a_lease_that_is_renewed_often_causes_no_log_entries() -> None:
    world = World()
    world.grant(1, 30_000)
    for _ in range(5):
        assert ([], Renewal.RENEWED) == (world.run(10_000), world.renew(1))


def test_nothing_is_recorded_before_the_upgrade_is_finished() -> None:
    world = World(version=3)
    world.grant(1, HOUR_MS)
    world.elect()
    assert ([], Renewal.RENEWED, []) == (world.run(1_000), world.renew(1), world.run(2 * SILENT_MS))

    world.machine.version = 4
    assert world.run(100)


@pytest.mark.parametrize("count", [2 * CHECKPOINT_LEASES_MAX + 1, pytest.param(LEASES_MAX, marks=pytest.mark.full)])
def test_each_lease_is_recorded_once_in_entries_of_bounded_size(count: int) -> None:
    world = World()
    for id in range(1, count + 1):
        world.grant(id, HOUR_MS)
    assert max(map(len, world.run(2 * SILENT_MS))) < 16 * CHECKPOINT_LEASES_MAX
    world.elect()

    assert count == len(world.machine.leases.expiries)
    assert sum(map(len, world.run(600_000))) < 1_000


def test_a_restored_backup_gives_leases_their_full_ttl() -> None:
    world = World()
    world.grant(1, 60_000)
    world.run(50_000)
    rewriting = world.machine.renumbering(1_000)
    restore(rewriting, list(world.machine.freeze()()))
    world.machine.begin_anew(1_000)
    world.elect()
    assert 60_000 == world.left_ms(1)

    restore(world.machine, list(rewriting.freeze()()))
    assert 60_000 == world.left_ms(1)


@pytest.mark.parametrize("arguments", [("", [], []), (2**64 - 1, [], []), (0, [[]], []), (0, [], [1, 1, None]), (0, 0, [])])
def test_a_malformed_checkpoint_is_refused(arguments: tuple) -> None:
    assert isinstance(decoding.error_of(World().commit(commands.encode((codes.LEASE_CHECKPOINT, 1, 0, *arguments)))), BadRequest)


def test_leases_expire_although_no_term_is_long_enough_to_visit_them_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "VISITS_PER_CALL", 1)
    world = World()
    for id in range(1, 11):
        world.grant(id, 2_000 if id == 5 else HOUR_MS)
    for _ in range(40):
        world.elect()
        world.run(300)

    assert world.machine.leases.get(5) is None
    assert not any(map(expires_early, range(2)))
