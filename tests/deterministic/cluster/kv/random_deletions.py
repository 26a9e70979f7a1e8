"""Seeded logs with many bulk deletions, whose background work makes random progress, and all that can be observed of them.

As a program, it runs on whichever release it imports. Release 0.4.0 schedules no background work, and so deletes eagerly.
"""

import sys
from collections import Counter, deque
from hashlib import blake2b
from random import Random

from msgpack import packb

from quorate.cluster.kv import decoder
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watches import Sink, Watcher, WatchHub
from quorate.cluster.kv_api import codes
from quorate.cluster.replica.group_machine import UnknownCommands
from quorate.protocols.core import Entry
from quorate.steps import finished
from tests.deterministic.cluster.kv.random_logs import Requests, lower_limits

COMMAND_COUNT = 400


class Deletions(Requests):
    """Draws mostly puts and range deletions."""

    def deletion(self):
        return [codes.DELETE_RANGE, *self.bounds(), self.one(0, 0, 0, 5), 0]

    def leased_put(self):
        return [codes.PUT, self.key(), self.value(), self.one(0, self.lease()), 0]

    def command(self):
        if self.rng.random() < 0.25:
            return super().command()
        mixed = [self.one(codes.TXN, codes.EXTENDED_TXN), [], self.some(lambda: self.one(self.deletion, self.write)(), 4), []]
        filling = [codes.TXN, [], [[codes.PUT, key, b"v"] for key in sorted(set(self.some(self.key, 12)))], []]
        finishing = [[codes.FINISH, id, 1, True] for id in self.machine.store.locks.branches]
        return packb(self.one(self.deletion(), mixed, filling, self.put(), self.other(), *finishing, *[self.leased_put()] * 4))


class Recorder(Sink):
    def __init__(self, hub, bounds):
        super().__init__(hub)
        self.events = []
        self.watch(Watcher(0, *bounds), 0)

    def deliver(self, watcher, batch):
        self.events += batch.events
        return True

    def end(self, watcher, error):
        self.events.append(repr(error))


def observations(seed, set_attribute, *, is_eager=False, version=4):
    """Yields results, watch events and snapshots. Observing can do background work, so each seed leaves out some kinds until the end."""
    lower_limits(set_attribute, BULK_KEYS=1 + seed % 3, DELETIONS_MAX=2 + seed % 5, SCANNED_KEYS_MAX=60, SCANNED_CHANGES_MAX=60)
    set_attribute(decoder, "_small_command", decoder._command)  # The cache must not keep records from the lowered limits.
    machine, background, watch_jobs, unfinished = KeyValueMachine(), [], deque(), []
    machine.version, machine.store.in_background = version, None if is_eager else background.append
    requests, pace, hub = Deletions(seed, machine), Random(seed), WatchHub(machine, lambda job, _: watch_jobs.append(job), Counter())
    rng, speed, query_rate = requests.rng, requests.one(0, 0.05, 0.3), requests.one(0.05, 0.5)
    recorders = [Recorder(hub, requests.bounds()) for _ in range(seed % 2 * requests.one(1, 2, 4))]

    def progress():
        while background and pace.random() < speed:
            if next(work := pace.choice(background), None) is None:
                background.remove(work)

    def interleaved(steps):
        while not isinstance(steps, bytes):
            progress()
            try:
                next(steps)
            except StopIteration as end:
                return end.value
        return steps

    for index in range(1, COMMAND_COUNT + 1):
        command = requests.command()
        try:
            yield command, interleaved(machine.start_command(Entry(index, 1, 0, 0, command)))
        except UnknownCommands:
            yield command
        progress()
        hub.advance()
        while watch_jobs:
            watch_jobs.popleft()()
        if rng.random() < query_rate:
            yield (query := requests.query()), interleaved(machine.start_query(query))
        if rng.random() < 0.05:
            unfinished.append((machine.freeze()(), blake2b()))
        for chunks, digest in unfinished[-2:] if rng.random() < 0.5 else ():
            digest.update(next(chunks, b""))
        if rng.random() < 0.005:
            list(finished(machine.restore(list(machine.freeze()()))))
    yield from (recorder.events for recorder in recorders)
    for chunks, digest in [*unfinished, (machine.freeze()(), blake2b())]:
        digest.update(b"".join(chunks))
        yield digest.hexdigest()
    for work in background:
        list(work)
    yield machine.memory_use(), sorted(machine.store.records), [machine.history.revision_to_keep(size) for size in range(0, 20_000, 500)]


if __name__ == "__main__":
    first_seed, seed_count = map(int, sys.argv[1:])
    for seed in range(first_seed, first_seed + seed_count):
        for observed in observations(seed, setattr):
            print(seed, observed)
