"""Seeded random logs of valid and malformed key-value commands, and a program that replays them on whichever release it imports.

The program lowers the limits, so that short logs reach all of them. It uses only what every release since 108a68b3 has.
"""

import sys
from hashlib import blake2b
from random import Random

from msgpack import ExtType, packb, unpackb

KEYS = [bytes((first, second)) for first in b"abc" for second in b"012345"] + [b"a0\0", b"\xff"]
JUNK = [None, True, False, -1, 0, 1, 5, 13, 1.0, 0.0, 22.0, 1 << 63, "text", b"", b"a1", b"x" * 5_000, [], [1], {}, ExtType(2, b"a1")]
LIMITS = {
    "TXN_OPERATIONS_MAX": 24,
    "LOCK_OPERATIONS_MAX": 24,
    "LOCK_BYTES_MAX": 300,
    "TXN_DEPTH_MAX": 3,
    "SCANNED_KEYS_MAX": 20,
    "SCANNED_CHANGES_MAX": 25,
    "SORTED_BYTES_PER_KEY": 100,
    "EXTENDED_RESULT_BYTES_MAX": 1_200,
    "RANGE_BYTES_MAX": 400,
    "RANGE_ITEMS_MAX": 8,
    "KEPT_BYTES_MAX": 200,
    "DELETED_KEYS_MAX": 6,
    "PREPARED_ITEMS_MAX": 5,
    "PREPARED_KEYS_MAX": 8,
    "PREPARED_BYTES_MAX": 2_400,
    "LEASE_KEYS_MAX": 4,
    "LEASES_MAX": 4,
    "VALUE_BYTES_MAX": 4_000,
    "OLDER_VALUE_BYTES_MAX": 300,
    "ROLLBACKS_MAX": 3,
    "ENDED_MAX": 3,
    "SEGMENT_EVENTS": 5,
    "CHUNK_KEYS_MAX": 3,
    "BATCH_KEYS": 2,
    "STEP_EFFORT": 3,
}


class Requests:
    """Draws requests that mostly refer to things that exist in a machine."""

    def __init__(self, seed, machine):
        self.rng, self.machine = Random(seed), machine

    def one(self, *choices):
        return self.rng.choice(choices)

    def some(self, draw, count_max):
        return [draw() for _ in range(self.rng.randint(0, count_max))]

    def key(self):
        return self.one(*KEYS)

    def value(self):
        return self.one(b"", b"u", b"v", b"v", b"w", b"w" * 120, b"w" * 320)

    def bounds(self):
        key = self.key()
        return self.one([b"", b""], [key, b""], [key, key + b"\0"], [key, self.key()], [b"a", b"b"], [b"b", b"c"])

    def revision(self):
        return self.one(0, 0, max(0, self.machine.revision - self.one(-1, 0, 1, 1, 2, 3, 5, 8, 30)))

    def lease(self):
        return self.one(7, *[lease.id for lease in self.machine.leases] * 5)

    def put(self):
        return [1, self.key(), self.value(), *self.one([], [], [self.one(0, self.lease()), self.one(0, 0, 0, self.rng.randrange(16))])]

    def write(self):
        deletes = [2, self.key(), *self.one([], [1])], [3, *self.bounds(), self.one(0, 0, 1, 3, 9), self.one(0, 1)]
        return self.one(*deletes, *[self.put()] * 8)

    def read(self, is_extended=True):
        revision, limit = self.revision() if is_extended else 0, self.one(0, 0, 1, 3, 10)
        reads = [[16, self.key(), *([revision] if revision else [])], [17, *self.bounds(), limit, revision, self.one(0, 1, 2, 4, 5, 8, 8)]]
        filters = [self.one(0, 0, self.revision()) for _ in range(4)]
        select = [22, *self.bounds(), limit, revision, self.one(0, 1, 2, 4, 16), self.one(0, 0, 1, 2, 3, 4), *filters]
        return self.one(*reads, *[select] * is_extended)

    def condition(self, is_extended):
        target, keys = self.rng.randrange(5), self.one([self.key()], *[self.bounds()] * is_extended)
        return [target, *keys, self.rng.randrange(4), self.revision() if target else self.value()]

    def transaction(self, is_extended, depth=1):
        def step():
            if is_extended and depth < 5 and self.rng.random() < 0.12:
                return self.transaction(True, depth + 1)
            return self.one(self.write(), self.write(), self.read(is_extended))

        return [13 if is_extended else 5, self.some(lambda: self.condition(is_extended), 2), self.some(step, 6), self.some(step, 3)]

    def branch(self):
        store, id = self.machine.store, f"t{self.rng.randrange(30)}"
        if store.locks.branches and self.rng.random() < 0.7:
            return [11, self.one(id, *list(store.locks.branches) * 3), self.rng.randrange(20), self.one(True, False)]
        reads = [[key, unpackb(store.records.get(key) or packb([0] * 3))[2]] for key in self.some(self.key, 2)]
        ranges = [[*each, self.one(1, *[store.revision] * 5), store.index.count(*each)] for each in self.some(self.bounds, 2)]
        writes = self.some(lambda: [self.key(), self.one(None, self.value()), self.one(0, 0, self.lease())], 2)
        return [10, id, self.rng.randrange(1, 60), reads, ranges, writes]

    def other(self):
        lease, grant = self.lease(), [self.one(1_000, 1_000, 5), self.one(0, 0, 9, 1 << 53)]
        swap = [4, self.key(), self.one(None, self.revision(), self.value()), self.one(None, self.value()), self.one(0, lease)]
        leases = [6, *grant], [6, *grant], [12, *grant, b"ada"], [14, *grant, b""], [7, lease], [8, lease, lease, self.one(1, 2)]
        return self.one(*[swap] * 5, *leases, [9, self.revision()], [15], [23, self.one(20, 200), 50_000])

    def command(self):
        command = self.one(
            self.put, self.write, self.branch, self.other, lambda: self.transaction(False), *[lambda: self.transaction(True)] * 2
        )()
        while self.rng.random() < 0.25:
            self.damage(command)
        data = packb(command)
        return self.one(*[data] * 60, data[:-1], b"\xdc\0" + bytes((len(command),)) + data[1:])

    def damage(self, array):
        position = self.rng.randrange(len(array) + 1)
        if position < len(array) and type(array[position]) is list and self.rng.random() < 0.9:
            self.damage(array[position])
        else:
            array[position : position + 1] = unpackb(packb(self.one([], *[[self.one(*JUNK)]] * 6)))

    def query(self):
        return packb(self.one(*[self.read()] * 8, [18, self.lease(), True], [19, 0], [20], [21, ""]))


def lower_limits(set_attribute=setattr, **other_limits):
    for name, module in list(sys.modules.items()):
        for limit, value in (LIMITS | other_limits).items() if name.startswith("quorate.cluster.kv") else ():
            if hasattr(module, limit):
                set_attribute(module, limit, value)


def main(first_seed, seed_count):
    """Prints each command and query with its result, and the hash of a snapshot at the end of each log."""
    from quorate.cluster.kv.keyvalue import KeyValueMachine
    from quorate.cluster.kv_api.limits import checked_value
    from quorate.cluster.replica.group_machine import UnknownCommands
    from quorate.protocols.core import Entry

    lower_limits()
    checked_value.__defaults__ = (LIMITS["VALUE_BYTES_MAX"],)
    for seed in range(first_seed, first_seed + seed_count):
        machine = KeyValueMachine()
        requests, machine.version = Requests(seed, machine), min(seed % 8, 3)
        for index in range(1, 301):
            command, query = requests.command(), requests.query()
            try:
                result = machine.apply(Entry(index, 1, 0, 0, command))
            except UnknownCommands:
                result = b"stopped"
            print(seed, index, command, result, query, machine.query(query))
        print(seed, blake2b(b"".join(machine.freeze()())).hexdigest(), machine.memory_use())


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
