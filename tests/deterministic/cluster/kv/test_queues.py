"""The ends of a queue are those of its records, on every replica."""

from random import Random

import pytest

from quorate.cluster.kv_api import codes, commands, limits
from tests.deterministic.cluster.kv.keyvalues import World, copied
from tests.support.seeds import first_in_gate

ENDS = commands.transaction([], [(codes.RANGE, *commands.prefix(b"q/"), 0, 0, codes.QUEUE_ENDS)])
LISTING = commands.transaction([], [commands.range(prefix=b"q/")])


def change(rng: Random, lease: int) -> commands.Operation:
    key = f"{rng.choice('pqqqr')}/{rng.randrange(12)}"
    if rng.random() < 0.3:
        return commands.delete(key)
    return commands.put(key, rng.choice(("", "a", "b", "c")), lease=lease if rng.random() < 0.8 else 0)


@pytest.mark.full
@pytest.mark.parametrize("seed", first_in_gate(range(5), 2))
def test_the_queue_ends_are_the_oldest_and_newest_keys_with_a_lease_and_a_value(seed: int) -> None:
    rng, world = Random(seed), World()
    lease = world.do(commands.lease_grant(60_000)).id
    for _ in range(300):
        for _ in range(rng.choice((0, 1, 1, 2, 15))):
            world.apply(commands.transaction([], [change(rng, lease) for _ in range(rng.randint(1, 3))]))
        if rng.random() < 0.1:
            world.apply(commands.compact(world.machine.revision))
        (listed,), (ends,) = world.do(LISTING).results, world.do(ENDS).results
        queue = sorted((item for item in listed.items if item.lease and item.value), key=lambda item: item.create_revision)
        expected = listed._replace(total=len(queue), items=(*queue[:1], *queue[1:][-1:]))

        assert (expected if listed.total >= limits.QUEUE_KEYS_MIN else listed) == ends
        assert World(copied(world.machine)).apply(ENDS) == world.apply(ENDS)


def test_until_the_upgrade_is_finished_the_range_is_listed_as_the_older_release_does() -> None:
    world = World()
    lease = world.do(commands.lease_grant(60_000)).id
    for number in range(5):
        world.apply(commands.put(f"q/{number}", "waits", lease=lease))
    world.machine.version = 1
    assert world.apply(LISTING) == world.apply(ENDS)
    world.machine.version = 2

    assert [b"q/0", b"q/4"] == [item.key for item in world.do(ENDS).results[0].items]
