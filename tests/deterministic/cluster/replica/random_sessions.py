"""Prints the outcome of random logs of batches, merged entries and single writes. Usage: random_sessions.py FIRST_SEED COUNT.

This program also runs with release 0.4.0, which stores every result on its own. Its limits are small, so that results are evicted.
"""

import sys
from hashlib import sha256
from random import Random

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.replica.group_machine import GroupMachine, version_mark
from quorate.cluster.wire.batches import decode_results, encode_batch, encode_merged
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared import sessions

ENTRY_COUNT = 200


def digest(chunks):
    return sha256(b"".join(chunks)).hexdigest()[:16]


class RandomLog:
    def __init__(self, seed):
        self.rng, self.machine, self.index = Random(seed), GroupMachine(KeyValueMachine()), 0
        self.version = 3 if seed % 4 == 3 else 4
        self.sent = {}
        """The sequence numbers that each session has used."""
        self.apply(version_mark(self.version, self.version))
        self.apply(sessions.plain(commands.encode(commands.put("large", bytes(2_500)))))

    def apply(self, data):
        self.index += 1
        return self.machine.apply(Entry(self.index, 1, 0, Kind.COMMAND, data))

    def command(self, large_share):
        if self.rng.random() < large_share:
            return commands.encode(commands.transaction([], [commands.get("large")]))
        return commands.encode(commands.put(f"k{self.rng.randrange(5)}", "value"))

    def header(self, id, count):
        """Returns the session, first sequence number and low-water mark of writes that are new, late or repeated."""
        rng, sent = self.rng, self.sent[id]
        newest = max(sent)
        first = rng.choice([newest + 1, newest + 1, newest + 9, newest + 2**32, newest, max(1, rng.choice(sent[-30:]) - rng.randrange(3))])
        low_water = rng.choice([0] * 6 + [first - 1, rng.choice(sent[-60:]), rng.choice(sent[-20:])])
        sent += range(first, first + count)
        return id, first, min(low_water, first - 1)

    def step(self):
        """Applies one entry, and returns the results of its writes."""
        rng, ids, choice = self.rng, list(self.sent)[-4:], self.rng.random()
        if len(ids) < 4 or choice < 0.02:
            self.sent[self.index + 1] = [1]
            return [self.apply(sessions.open_session(rng.randbytes(16), 60_000))]
        if choice < 0.03:
            return [self.apply(sessions.close(rng.choice(ids)))]
        if choice < 0.6:
            batch = [self.command(0.01) for _ in range(rng.choice([1, 2, 3, 8, 32]))]
            return decode_results(self.apply(encode_batch(*self.header(rng.choice(ids), len(batch)), batch)))
        if choice < 0.8 and self.version > 3:
            writes = [sessions.in_session(*self.header(id, 1), self.command(0.01)) for id in rng.choices(ids, k=2)]
            return decode_results(self.apply(encode_merged(writes)))
        return [self.apply(sessions.in_session(*self.header(rng.choice(ids), 1), self.command(0.6)))]


def print_log(seed):
    log = RandomLog(seed)
    sessions.RESULTS_MAX, sessions.RESULT_COUNT_MAX = log.rng.choice([40, 200]), log.rng.choice([100, 1_000])
    sessions.RESULT_BYTES_MAX, sessions.STORED_BATCHES_MAX = log.rng.choice([15_000, 40_000]), log.rng.choice([2, 128])
    for number in range(1, ENTRY_COUNT + 1):
        frozen = () if number % 10 else (log.machine.freeze(), log.machine.freeze_comparable())  # They must not see the next entry.
        results = log.step()
        statuses = sorted({sessions.Status(result[0]).name for result in results})
        totals = log.machine._bytes, log.machine._result_count
        print(seed, log.index, *statuses, digest(results), *totals, *(digest(encode()) for encode in frozen))
        if log.rng.random() < 0.02:
            list(log.machine.restore(list(log.machine.freeze()())))


if __name__ == "__main__":
    first_seed, seed_count = map(int, sys.argv[1:])
    for each in range(first_seed, first_seed + seed_count):
        print_log(each)
