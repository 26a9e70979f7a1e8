"""A real etcd and our port in lockstep: every request goes to both, and any difference between their responses fails the test.

Both stores are first brought to the same keys and the same revision, so revisions are compared as they are.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from quorate.cluster.etcd.status import Code
from tests.support.cluster.processes import STEADY, follower, running_cluster
from tests.support.etcd.callers import CALLERS, Caller, Fields, Stream
from tests.support.etcd.servers import running_etcd
from tests.support.waiting import TimedOut, doubling

EVERYTHING = {"key": b"\0", "range_end": b"\0"}
IDENTITY = ("cluster_id", "member_id", "raft_term")
"""The fields of a header that differ between any two servers."""
NO_WATCH = -1
"""The watch id of a refusal, and of the answer to a progress request."""
PROGRESS_RETRY_S = 0.1
"""A progress request is ignored while a watch is catching up, so it is repeated, for the first time after this long."""


def comparable(value: Any) -> Any:
    """Returns a response without the fields that two correct servers may fill differently."""
    if isinstance(value, list):
        return [comparable(item) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: comparable(item) for name, item in value.items() if name not in IDENTITY}
    if "grantedTTL" in fields:
        fields["TTL"] = "running" if 0 < int(fields.get("TTL", 0)) <= int(fields["grantedTTL"]) else fields.get("TTL")
        fields["keys"] = sorted(fields.get("keys", []))
    if "leases" in fields:
        fields["leases"].sort(key=str)
    return fields


def revision_of(response: Fields) -> int:
    return int(response.get("header", {}).get("revision", 0))


def differences(expected: Any, actual: Any, path: str = "response") -> Iterator[str]:
    """Yields a line for each place where two responses differ."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for name in expected | actual:
            yield from differences(expected.get(name), actual.get(name), f"{path}.{name}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, (one, other) in enumerate(zip(expected, actual)):
            yield from differences(one, other, f"{path}[{index}]")
    elif expected != actual:
        yield f"{path}: etcd has {expected!r:.600}, we have {actual!r:.600}"


def _as_in_3_4(response: Any) -> Any:
    """Converts a JSON error of Debian's etcd 3.5, whose gateway omits the copy of the message and has no status 412."""
    if not isinstance(response, dict) or response.keys() != {"status", "code", "message"}:
        return response
    return response | {"error": response["message"]} | ({"status": 412} if response["code"] == Code.FAILED_PRECONDITION else {})


def require_same(what: object, expected: Any, actual: Any) -> Any:
    """Returns what both servers said."""
    expected, actual = comparable(_as_in_3_4(expected)), comparable(actual)
    if expected != actual:
        raise AssertionError("\n".join([f"{what!s:.3000}", *list(differences(expected, actual))[:10]]))
    return expected


class Twins:
    """`revision` is the current revision of both stores, and `compacted` the oldest one that can be read."""

    def __init__(self, reference: Caller, ours: Caller) -> None:
        self.reference, self.ours = reference, ours
        self.callers = (reference, ours)
        self.revision = self.compacted = 0

    async def align(self) -> None:
        """Empties both stores, writes to them until their revisions are equal, and discards the history before that revision."""
        revisions = []
        for caller in self.callers:
            for lease in (await caller.call("LeaseLeases", {})).get("leases", []):
                await caller.call("LeaseRevoke", {"ID": int(lease["ID"])})
            revisions.append(revision_of(await caller.call("DeleteRange", EVERYTHING)))
        for caller, revision in zip(self.callers, revisions):
            for _ in range(max(revisions) + 1 - revision):
                await caller.call("Put", {"key": b"padding"})
        await self.call("DeleteRange", EVERYTHING)
        await self.call("Put", {"key": b"~"})
        await self.compact(self.revision)

    async def each(self, method: str, request: Fields) -> list[Fields]:
        """Returns etcd's response and ours without comparing them."""
        return await asyncio.gather(*(caller.call(method, request) for caller in self.callers))

    async def call(self, method: str, request: Fields) -> Fields:
        response = require_same((method, request), *await self.each(method, request))
        self.revision = max(self.revision, revision_of(response))
        return response

    async def compact(self, revision: int) -> None:
        if "header" in await self.call("Compact", {"revision": revision, "physical": True}):
            self.compacted = revision

    def start(self, method: str, request: Fields) -> TwinStream:
        return TwinStream((method, request), [caller.start(method, request) for caller in self.callers])


class TwinStream:
    """One call on both servers, whose responses must be the same one by one."""

    def __init__(self, what: object, streams: list[Stream]) -> None:
        self._what, self.streams = what, streams

    def send(self, request: Fields) -> None:
        for stream in self.streams:
            stream.send(request)

    async def receive(self) -> Fields:
        return require_same(self._what, *[await stream.receive() for stream in self.streams])

    async def cancel(self) -> None:
        for stream in self.streams:
            await stream.cancel()


class WatchLog:
    """What one server has sent on one watch stream, sorted by watch.

    Servers are free to group revisions into responses and to interleave watches, so only the sequence of each watch's events is kept. The
    rules for grouping are checked on arrival."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.events: dict[int, list[Fields]] = defaultdict(list)
        self.compacted: dict[int, Fields] = {}
        """The response that ended a watch because its revision was compacted."""
        self.fragment_count = 0
        self._open: set[int] = set()
        self._in_fragments: set[int] = set()

    def last_revision(self, watch_id: int) -> int:
        """The revision up to which the watch has all of its events."""
        events = self.events[watch_id]
        return int(events[-1]["kv"]["mod_revision"]) - (watch_id in self._in_fragments) if events else 0

    async def answer(self) -> Fields:
        """Returns the next response to a request that creates or cancels a watch."""
        while True:
            response = await self.read()
            if "created" in response or ("canceled" in response and "compact_revision" not in response):
                return response

    async def progress(self) -> Fields:
        """Asks for the progress of the stream and returns the answer."""
        for patience_s in doubling(PROGRESS_RETRY_S, "the answer to a progress request"):
            self.stream.send({"progress_request": {}})
            try:
                while int((response := self._record(await self.stream.receive(patience_s))).get("watch_id", 0)) != NO_WATCH:
                    pass
            except TimedOut:
                continue
            return response
        raise AssertionError("unreachable")

    async def read(self) -> Fields:
        return self._record(await self.stream.receive())

    def _record(self, response: Fields) -> Fields:
        assert "header" in response, f"the watch stream ended: {response}"
        watch_id = int(response.get("watch_id", 0))
        if "canceled" in response:
            self._open.discard(watch_id)
            if "compact_revision" in response:
                self.compacted[watch_id] = {name: value for name, value in response.items() if name != "header"}  # etcd's has revision 0.
        elif "created" in response:
            self._open.add(watch_id)
            self.events[watch_id] = []
            self.compacted.pop(watch_id, None)
        elif events := response.get("events"):
            assert watch_id in self._open, f"watch {watch_id} got events before its creation or after its end"
            assert int(events[0]["kv"]["mod_revision"]) > self.last_revision(watch_id), f"watch {watch_id} got a revision in two responses"
            assert int(events[-1]["kv"]["mod_revision"]) <= revision_of(response), f"watch {watch_id} got events ahead of their header"
            self.events[watch_id] += events
            self._in_fragments.discard(watch_id)
            if "fragment" in response:
                self._in_fragments.add(watch_id)
                self.fragment_count += 1
        return response


class TwinWatches:
    """One watch stream on both servers. `requests` has the request of each watch that is open, by id."""

    def __init__(self, twins: Twins) -> None:
        self._twins = twins
        self.logs: list[WatchLog] = []
        self.requests: dict[int, Fields] = {}

    async def create(self, request: Fields) -> int:
        """Returns the id of the new watch, or NO_WATCH if both servers refused it."""
        if self.logs:
            for log in self.logs:
                log.stream.send({"create_request": request})
        else:
            self.logs = [WatchLog(stream) for stream in self._twins.start("Watch", {"create_request": request}).streams]
        watch_id = int(require_same(("create", request), *[await log.answer() for log in self.logs]).get("watch_id", 0))
        if watch_id != NO_WATCH:
            self.requests[watch_id] = request
            if 0 < request.get("start_revision", 0) < self._twins.compacted:
                await self._compare_compaction(watch_id)
        return watch_id

    async def _compare_compaction(self, watch_id: int) -> None:
        for log in self.logs:
            while watch_id not in log.compacted:
                await log.read()
        require_same(("compacted", self.requests.pop(watch_id)), *[log.compacted[watch_id] for log in self.logs])
        if self._twins.reference.is_duplex:  # etcd keeps the id in use until the client cancels the watch. We free it at once.
            self.logs[0].stream.send({"cancel_request": {"watch_id": watch_id}})
            await self.logs[0].answer()

    async def cancel(self, watch_id: int) -> None:
        for log in self.logs:
            log.stream.send({"cancel_request": {"watch_id": watch_id}})
        if self.requests.pop(watch_id, None) is not None:  # An unknown id gets no answer; the next comparison would notice one.
            require_same(("cancel", watch_id), *[await log.answer() for log in self.logs])

    async def compare_events(self, watch_id: int, revision: int) -> list[Fields]:
        """Waits until the watch has an event at `revision` or later, and returns all of its events."""
        for log in self.logs:
            while log.last_revision(watch_id) < revision:
                await log.read()
        return require_same(("events", self.requests[watch_id]), *[log.events[watch_id] for log in self.logs])

    async def compare_progress(self) -> None:
        """Both servers must report the current revision. An answer to an earlier, repeated request may come first."""
        answers = []
        for log in self.logs:
            while revision_of(answer := await log.progress()) < self._twins.revision:
                pass
            answers.append(answer)
        require_same("progress", *answers)

    async def close(self) -> None:
        for log in self.logs:
            await log.stream.cancel()


class Servers(NamedTuple):
    """The addresses of a real etcd and of two nodes of our cluster."""

    etcd: str
    leader: str
    follower: str


ROUTES = ("grpc-leader", "grpc-follower", "json-leader", "json-follower")
"""The ways to reach our cluster."""


@contextmanager
def running_servers(directory: Path, **options: object) -> Iterator[Servers]:
    """Yields a real etcd and a cluster of ours. `options` go to `LocalCluster.create`."""
    with running_etcd(directory / "etcd") as etcd, running_cluster(directory / "cluster", etcd=True, settings=STEADY, **options) as cluster:
        yield Servers(etcd, cluster.etcd_address(cluster.wait_leader()), cluster.etcd_address(follower(cluster)))


@asynccontextmanager
async def aligned_twins(servers: Servers, route: str) -> AsyncIterator[Twins]:
    protocol, role = route.split("-")
    async with aclosing(CALLERS[protocol](servers.etcd)) as reference, aclosing(CALLERS[protocol](getattr(servers, role))) as ours:
        twins = Twins(reference, ours)
        await twins.align()
        yield twins
