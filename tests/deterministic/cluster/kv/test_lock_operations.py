"""The operations of locks have the results, the effects and the cost estimates of the general evaluator."""

import asyncio
from collections import Counter
from contextlib import suppress
from unittest.mock import patch

import pytest
from msgpack import packb

from quorate import InMemoryBackend, Lock, Semaphore
from quorate.builds import build_name
from quorate.cluster.kv import decoder, lock_operations
from quorate.cluster.kv.evaluator import Evaluator
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import codes, limits
from quorate.cluster.replica.group_machine import UnknownCommands
from quorate.errors import TooLarge
from quorate.primitives.backends.keys.sessions import BATCH_COUNT_MAX
from tests.contracts.machine import entry
from tests.deterministic.cluster.kv.keyvalues import changes_since
from tests.deterministic.cluster.kv.random_logs import JUNK, Requests, lower_limits
from tests.support.seeds import first_in_gate


class Pair:
    """Applies each command to two machines, of which one has only the general evaluator, and compares them."""

    def __init__(self, version=None):
        self.machine, self.general, self.index = KeyValueMachine(), KeyValueMachine(), 0
        self.machine.version = self.general.version = version

    def apply(self, command):
        self.index += 1
        with patch.object(lock_operations, "decode", lambda command: None):
            expected = self._observed(self.general, command)
        assert expected == self._observed(self.machine, command), command

    def _observed(self, machine, command):
        before, effort, result = machine.revision, None, None
        with suppress(TooLarge):
            effort = machine.effort_of(command)
        with suppress(UnknownCommands):
            result = machine.apply(entry(self.index, command))
        leased = {lease.id: set(lease.keys) for lease in machine.leases}
        return effort, result, changes_since(machine.history, before), leased, machine.memory_use(), b"".join(machine.freeze()())


class LockRequests(Requests):
    def batch(self):
        lease = self.lease()

        def write():
            join = [codes.PUT, self.key(), self.value(), self.one(self.lease(), *[lease] * 9), 0]
            return self.one(self.write(), *[join, [codes.DELETE, self.key()]] * 9)

        steps = self.some(lambda: [codes.RANGE, *self.bounds(), self.one(1, 2, 2), 0, 0], 3) + self.some(write, 3)
        if self.rng.random() < 0.1:
            self.rng.shuffle(steps)
        command = [codes.TXN, [], steps, []]
        while self.rng.random() < 0.2:
            self.damage(self.one(command, steps))
        data = packb(command)
        return self.one(*[data] * 40, data[:-1], data + b"\0")


@pytest.mark.parametrize("seed", first_in_gate(range(12)))
@pytest.mark.parametrize("has_low_limits", [False, True])
def test_random_batches_among_other_commands_agree_with_the_evaluator(monkeypatch, seed, has_low_limits):
    if has_low_limits:
        lower_limits(monkeypatch.setattr)
        monkeypatch.setattr(decoder, "_small_command", decoder._command)  # The caches must not keep records from the lowered limits.
        monkeypatch.setattr(lock_operations, "_decode_cached", lock_operations._decode)
    applied, apply = Counter(), lock_operations.apply

    def counted(*arguments):
        result = apply(*arguments)
        applied[result is not None] += 1
        return result

    monkeypatch.setattr(lock_operations, "apply", counted)
    for version in range(limits.NEWEST_VERSION + 1):
        pair = Pair(version)
        requests = LockRequests(f"{seed}/{version}", pair.machine)
        for _ in range(2):
            pair.apply(packb([codes.LEASE_GRANT, 1_000, 0]))
        for _ in range(250):
            pair.apply(requests.one(requests.batch, requests.batch, requests.command)())

    if build_name() == "interpreted":  # Compiled code does not call the patched function.
        assert applied[True] > 50 and applied[False] > 5, applied


def variants(array):
    """Yields the copies of a nested list in which one element is replaced, removed or appended."""
    boundaries = [b"k" * (limits.KEY_BYTES_MAX + excess) for excess in range(3)]
    for position in range(len(array) + 1):
        inner = variants(array[position]) if position < len(array) and type(array[position]) is list else ()
        for replacement in ([], *([each] for each in (*JUNK, 2, 2.0, 17.0, *boundaries, *inner))):
            yield [*array[:position], *replacement, *array[position + 1 :]]


def test_every_batch_with_one_wrong_element_agrees_with_the_evaluator():
    steps = [[codes.RANGE, b"a", b"b", 2, 0, 0], [codes.PUT, b"a1", b"v", 1, 0], [codes.DELETE, b"a2"]]
    for command in variants([codes.TXN, [], steps, []]):
        pair = Pair()
        pair.apply(packb([codes.LEASE_GRANT, 1_000, 0]))
        for machine in pair.machine, pair.general:
            machine.store.put_each([(codes.PUT, b"a%d" % number, b"v") for number in range(3)])
        pair.apply(packb(command))


@pytest.mark.parametrize(
    "steps",
    [
        [[codes.DELETE, b"%d" % number] for number in range(limits.TXN_OPERATIONS_MAX + 1)],
        [[codes.PUT, b"k", bytes(limits.VALUE_BYTES_MAX + 1), 1, 0]],
        [[codes.RANGE, b"a", b"b", 2, 0, 0]] * 100,
        [[codes.DELETE, b"a"]],
        [[[]] * 20_000],
        [[codes.PUT, b"b", b"v", 7, 0], [codes.PUT, b"c", b"v", 1, 0]],
    ],
    ids=["operations", "value", "results", "deletion", "elements", "leases"],
)
def test_batches_beyond_the_limits_agree_with_the_evaluator(steps):
    pair = Pair()
    for command in [codes.LEASE_GRANT, 1_000, 0], [codes.PUT, b"a", bytes(20_000)], [codes.TXN, [], steps, []]:
        pair.apply(packb(command))


def test_keys_that_a_large_deletion_has_not_freed_yet_are_gone():
    pair = Pair()
    pair.apply(packb([codes.LEASE_GRANT, 1_000, 0]))
    for machine in pair.machine, pair.general:
        machine.store.in_background = lambda work: None
        machine.store.put_each([(codes.PUT, b"a%d" % number, b"v") for number in range(2 * limits.BULK_KEYS)])
        machine.apply(entry(2, packb([codes.DELETE_RANGE, b"a", b"b", 0, 0])))
        assert machine.store.deletions

    pair.apply(packb([codes.TXN, [], [[codes.RANGE, b"a", b"b", 2, 0, 0], [codes.PUT, b"a1", b"v", 1, 0], [codes.DELETE, b"a2"]], []]))


async def test_free_and_contended_locks_do_not_need_the_evaluator(monkeypatch):
    general, transact = [], Evaluator.transact
    monkeypatch.setattr(Evaluator, "transact", lambda self, transaction: general.append(transaction) or transact(self, transaction))

    async def cycle(lock):
        async with lock:
            await asyncio.sleep(0)

    backend = InMemoryBackend()
    await asyncio.gather(*(cycle(Lock(f"{number:0100}", on=backend)) for number in range(BATCH_COUNT_MAX)))
    await asyncio.gather(*(cycle(Semaphore("contended", permits=2, on=backend)) for _ in range(5)))

    assert [] == general
