"""Seeded random requests for a real etcd and our port in lockstep.

A run is a series of rounds. Each round opens watches, sends requests, compares the events of every watch, and then cancels watches and
compacts. The requests include invalid ones. They leave out only what etcd 3.4 answers unpredictably or by accident, and a comment marks
each such place.
"""

from collections import Counter
from random import Random

from tests.support.etcd.callers import Fields
from tests.support.etcd.twins import Twins, TwinWatches

KEYS = (b"\0", b"job", b"job\0", b"job/1", b"job/2", b"job0", b"k", b"\xc3\xa9", b"\xff", b"\xff\xff")
"""At most 11, because etcd's sort keeps the order of ties only for up to 12 keys, and the twins begin with one key."""
BOUNDS = (*KEYS, b"a", b"job/", b"z")
VALUES = (b"", b"0", b"1", b"10", b"\0", b"\xff")
LEASES = (1, 0x1234, (1 << 53) + 1, (1 << 63) - 1)
LEASE_TTL_S = 3600
"""No lease expires during a run."""
UNKNOWN_ENUM = 9
NO_PUT, NO_DELETE = 0, 1
NESTING_MAX = 3
REQUESTS_PER_ROUND = 60
WATCHES_PER_ROUND = 5


def covers(request: Fields, key: bytes) -> bool:
    """Returns whether the key or range of a request includes `key`."""
    start, end = request["key"] or b"\0", request.get("range_end")
    return key == start if not end else start <= key and (end == b"\0" or key < end)


class Run:
    """One seeded run. `counts` says how often each outcome occurred, so that a test can check that the run was not trivial."""

    def __init__(self, twins: Twins, seed: int) -> None:
        self._twins = twins
        self._random = Random(seed)
        self._pick = self._random.choice
        self._streams: list[TwinWatches] = []
        self.counts: Counter[str] = Counter()

    async def play(self, round_count: int) -> None:
        for _ in range(round_count):
            for _ in range(WATCHES_PER_ROUND):
                await self._open_watch()
            for _ in range(REQUESTS_PER_ROUND):
                await self._send_request()
            await self._compare_watches()
            await self._cancel_watches()
            await self._twins.compact(self._revision())

    async def _send_request(self) -> None:
        makers = {
            "Range": (12, self._range),
            "Put": (12, self._put),
            "Txn": (16, self._txn),
            "DeleteRange": (3, self._delete),
            "LeaseGrant": (4, lambda: self._lease() | {"TTL": LEASE_TTL_S}),
            "LeaseRevoke": (1, self._lease),
            "LeaseKeepAlive": (1, self._lease),
            "LeaseTimeToLive": (2, lambda: self._lease() | {"keys": self._chance(0.7)}),
            "LeaseLeases": (1, dict),
        }
        [method] = self._random.choices(list(makers), [weight for weight, _ in makers.values()])
        response = await self._twins.call(method, makers[method][1]())
        self.counts[response.get("message", method)] += 1

    async def _open_watch(self) -> None:
        if not self._streams or not self._twins.ours.is_duplex or self._chance(0.1):
            self._streams.append(TwinWatches(self._twins))
        stream = self._pick(self._streams) if self._twins.ours.is_duplex else self._streams[-1]
        await stream.create(self._watch())

    async def _compare_watches(self) -> None:
        """Deletes and puts every key, so that each watch that can get an event at all gets a last one at a known revision."""
        put_all = {"success": [{"request_put": {"key": key, "value": self._pick(VALUES)}} for key in KEYS]}
        await self._twins.call("Txn", put_all)
        await self._twins.call("Txn", {"success": [{"request_delete_range": {"key": key}} for key in KEYS]})
        await self._twins.call("Txn", put_all)
        put_at = self._twins.revision
        for stream in self._streams:
            for watch_id, request in stream.requests.items():
                filters = request.get("filters", [])
                last = put_at if NO_PUT not in filters else put_at - 1 if NO_DELETE not in filters else 0
                gets_it = any(covers(request, key) for key in KEYS) and request.get("start_revision", 0) <= last
                if gets_it or not any(covers(request, key) for key in (*KEYS, b"~")):
                    self.counts["events"] += len(await stream.compare_events(watch_id, last if gets_it else 0))
            # etcd 3.4 reports progress even for a watch that begins later, which is a bug that later versions fixed.
            has_begun = all(request.get("start_revision", 0) <= put_at for request in stream.requests.values())
            if self._twins.ours.is_duplex and stream.requests and has_begun:
                await stream.compare_progress()
                self.counts["progress"] += 1

    async def _cancel_watches(self) -> None:
        for stream in list(self._streams):
            if not stream.logs or self._chance(0.2 if self._twins.ours.is_duplex else 0.6):
                self._streams.remove(stream)
                await stream.close()
            elif self._twins.ours.is_duplex:
                for watch_id in [*stream.requests, 999]:
                    if self._chance(0.5):
                        await stream.cancel(watch_id)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _some(self, **options: tuple[float, object]) -> Fields:
        """Returns each field with its probability."""
        return {name: value for name, (probability, value) in options.items() if self._chance(probability)}

    def _enum(self, value_count: int) -> int:
        return UNKNOWN_ENUM if self._chance(0.02) else self._random.randrange(value_count)

    def _revision(self) -> int:
        """Returns a revision near the current one, near the compacted one, or between them."""
        now, compacted = self._twins.revision, self._twins.compacted
        return self._pick([now + 1, now, now - 1, now - 3, compacted + 1, compacted, compacted - 1, self._random.randint(compacted, now)])

    def _key(self) -> bytes:
        return b"" if self._chance(0.005) else self._pick(KEYS)

    def _span(self, range_probability: float) -> Fields:
        if not self._chance(range_probability):
            return {"key": self._key()}
        start, end = sorted(self._random.choices(BOUNDS, k=2), reverse=self._chance(0.1))
        return {"key": start, "range_end": b"\0" if self._chance(0.3) else end}

    def _lease(self) -> Fields:
        return {"ID": self._pick(LEASES)}

    def _range(self, *, is_in_txn: bool = False) -> Fields:
        # A negative revision means the current one, except in a transaction, where etcd takes it for a compacted one.
        request = self._span(0.75) | self._some(
            limit=(0.4, self._pick([-1, 1, 2, 4, 100])),
            revision=(0.1, self._revision()) if is_in_txn else (0.3, -1 if self._chance(0.05) else self._revision()),
            serializable=(0.2, True),
            keys_only=(0.2, True),
            count_only=(0.1, True),
        )
        for bound in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            request |= self._some(**{bound: (0.08, -1 if self._chance(0.1) else self._revision())})
        if self._chance(0.5):
            # An unknown sort target makes etcd 3.4 crash.
            request |= {"sort_order": self._random.randrange(3), "sort_target": self._random.randrange(5)}
            if not request["sort_order"]:
                request.pop("limit", None)  # Without an order, etcd applies the limit first and sorts what remains.
        return request

    def _put(self, *, is_in_txn: bool = False) -> Fields:
        request = {"key": self._key()} | self._some(prev_kv=(0.4, True), ignore_value=(0.07, True), ignore_lease=(0.07, True))
        # If both the key and the lease are missing, etcd reports the key in a transaction and the lease outside one. We report the key.
        return request | self._some(
            value=(0.1 if "ignore_value" in request else 0.9, self._pick(VALUES)),
            lease=(0.15 if is_in_txn or "ignore_value" not in request else 0, self._pick(LEASES)),
        )

    def _delete(self) -> Fields:
        return self._span(0.3) | self._some(prev_kv=(0.5, True))

    def _compare(self) -> Fields:
        operands = [
            {"version": self._pick([-1, 0, 1, 2])},
            {"create_revision": self._pick([-1, 0, self._revision()])},
            {"mod_revision": self._pick([-1, 0, self._revision()])},
            {"value": self._pick(VALUES)},
            {"lease": self._pick([-1, 0, *LEASES])},
        ]
        target = self._random.randrange(len(operands))
        operand = self._pick([*operands, {}]) if self._chance(0.1) else operands[target]
        return self._span(0.25) | {"target": target, "result": self._random.randrange(4)} | operand

    def _branch(self, depth: int, *, may_delete: bool) -> list[Fields]:
        operations: list[Fields] = []
        for _ in range(self._random.randrange(4)):
            if depth < NESTING_MAX and self._chance(0.15):
                # etcd overlooks a key that one nested transaction puts and a later one deletes.
                is_first = not any("request_txn" in operation for operation in operations)
                operations.append({"request_txn": self._txn(depth + 1, may_delete=may_delete and is_first)})
            else:
                operations.append(self._operation(may_delete=may_delete))
        return operations

    def _operation(self, *, may_delete: bool) -> Fields:
        kind = self._random.random()
        if kind < 0.005:
            return {}
        if kind < 0.35:
            return {"request_range": self._range(is_in_txn=True)}
        if kind < 0.75 or not may_delete:
            return {"request_put": self._put(is_in_txn=True)}
        request = self._delete()
        if request.get("range_end", b"\xff\xff\xff") <= request["key"]:
            del request["range_end"]  # etcd's search for a key that is both put and deleted misreads such ranges.
        return {"request_delete_range": request}

    def _txn(self, depth: int = 1, *, may_delete: bool = True) -> Fields:
        compares = [self._compare() for _ in range(self._pick([0, 1, 1, 1, 2]))]
        return {"compare": compares} | {name: self._branch(depth, may_delete=may_delete) for name in ("success", "failure")}

    def _watch(self) -> Fields:
        request = self._span(0.7) | self._some(
            start_revision=(0.5, self._revision()),
            prev_kv=(0.5, True),
            filters=(0.3, [self._enum(2) for _ in range(self._pick([1, 1, 2]))]),
            watch_id=(0.3, self._random.randint(1, 6)),
            fragment=(0.2, True),
        )
        if request.get("start_revision") == self._twins.compacted:
            # etcd's compaction has discarded the deletions of this revision, and the values before it.
            request |= {"prev_kv": False, "filters": [NO_DELETE]}
        return request
