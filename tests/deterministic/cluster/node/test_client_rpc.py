"""The methods of the client port: their calls to the replica, and the requests that they refuse."""

import asyncio
from collections.abc import Coroutine, Iterable, Mapping
from pathlib import Path

import pytest

from quorate.cluster.node.rpc.client import ClientService, ServingNode, decode_change
from quorate.cluster.node.tasks import respond_with
from quorate.cluster.replica.replica import Replica
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, QuorateError, TooLarge, Unavailable
from quorate.protocols.core import AddLearner, Clock, Member, PromoteLearner, RemoveMember
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from tests.support.cluster.node.world import World


class Connection:
    """Records replies by request ID."""

    def __init__(self) -> None:
        self.replies: dict[int, object] = {}
        self.errors: dict[int, QuorateError] = {}
        self.takes_more = True
        self.caller = None

    def reply(self, id: int, result: object) -> None:
        self.replies[id] = result

    def fail(self, id: int, error: QuorateError) -> None:
        self.errors[id] = error


class Serving(ServingNode):
    """A node with one replica."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.connection = Connection()
        self.tasks: list[asyncio.Task[None]] = []
        self.methods = ClientService(self).methods()

    @property
    def name(self) -> str:
        return "n1"

    @property
    def clock(self) -> Clock:
        return self.world.clock

    @property
    def replicas(self) -> Iterable[Replica]:
        return [self.world.replica]

    def replica(self, group: str) -> Replica:
        if group != "default":
            raise BadRequest(f"no group {group!r} here; there are: default")
        return self.world.replica

    def status(self) -> Mapping[str, object]:
        return {"ready": True}

    def status_of(self, group: str) -> Mapping[str, object]:
        return self.status()

    def identity(self) -> Mapping[str, object]:
        return {"node": "n1"}

    def start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def answer(self, connection: ServerConnection, id: int, work: Coroutine[object, object, object]) -> None:
        self.start(respond_with(connection, id, work))

    def ask(self, id: int, method: str, *params: object) -> None:
        self.methods[method].handler(self.connection, id, *params)

    async def finish(self) -> None:
        """Awaits the started tasks. An exception from one of them would have stopped the node."""
        while self.tasks:
            await self.tasks.pop()


@pytest.fixture
async def serving(tmp_path: Path) -> Serving:
    return Serving(await World(tmp_path).begin())


async def test_a_node_reports_its_identity_and_status(serving: Serving) -> None:
    serving.ask(1, "ping")
    serving.ask(2, "identity")
    serving.ask(3, "status")

    assert {1: "pong", 2: {"node": "n1"}, 3: {"ready": True}} == serving.connection.replies


async def test_a_snapshot_that_the_disk_refuses_is_an_error_of_that_request(tmp_path: Path) -> None:
    files = FaultyFiles(RealFiles())
    serving = Serving(await World(tmp_path, files=files).begin())
    await serving.world.commit_words(b"a")
    files.faults = Faults(free_bytes=0)
    serving.ask(1, "snapshot", "default")
    await serving.finish()

    assert isinstance(serving.connection.errors[1], Unavailable)
    assert "" == serving.world.replica.failure


async def test_a_snapshot_request_returns_the_snapshots_position(serving: Serving) -> None:
    await serving.world.commit_words(b"a")
    serving.ask(1, "snapshot", "default")
    await serving.finish()
    answer = serving.connection.replies[1]

    assert isinstance(answer, dict)
    assert (1, 1, 2) == (answer["index"], answer["term"], answer["size"])


async def test_an_oversized_command_and_an_unknown_read_consistency_are_refused(serving: Serving) -> None:
    with pytest.raises(TooLarge):
        serving.ask(1, "propose", "default", bytes(3 << 20))
    with pytest.raises(BadRequest, match="0 linearizable, 1 leader, 2 local"):
        serving.ask(2, "query", "default", 3, b"")
    with pytest.raises(BadRequest, match="'other'"):
        serving.ask(3, "propose", "other", b"")


async def test_a_transfer_without_a_target_goes_to_the_best_successor(serving: Serving) -> None:
    with pytest.raises(BadRequest, match="no other voter"):
        serving.ask(1, "transfer", "default", "")


def test_membership_changes_are_read_from_their_rows() -> None:
    added = Member("n4", 4, "disk-4", voter=False, promote=True, peer_address="h:1", client_address="h:2")

    assert AddLearner(added) == decode_change(["add", "n4", 4, "disk-4", True, "h:1", "h:2"])
    assert PromoteLearner("n4") == decode_change(["promote", "n4"])
    assert RemoveMember("n4") == decode_change(["remove", "n4"])


@pytest.mark.parametrize(
    ("row", "complaint"),
    [
        (["add", "", 4, "disk-4", True, "h:1", "h:2"], "a name must consist of"),
        (["add", "n 4", 4, "disk-4", True, "h:1", "h:2"], "a name must consist of"),
        (["add", "n4", 0, "disk-4", True, "h:1", "h:2"], "`number` must be between 1 and 255, got 0"),
        (["add", "n4", 256, "disk-4", True, "h:1", "h:2"], "got 256"),
        (["add", "n4", -1, "disk-4", True, "h:1", "h:2"], "got -1"),
        (["add", "n4", 4, "", True, "h:1", "h:2"], "storage id"),
        (["add", "n4", 4, "x" * 1_000, True, "h:1", "h:2"], "storage id"),
        (["add", "n4", 4, "disk-4", True, "nowhere", "h:2"], "host:port"),
        (["add", "n4", 4, "disk-4", True, "h:99999", "h:2"], "host:port"),
        (["add", "n4", 4, "disk-4", True, "h:1", "nowhere"], "host:port"),
        (["add", "n4", 4, "disk-4"], "invalid membership change"),
        (["remove", 4], "invalid membership change"),
        ([], "invalid membership change"),
    ],
)
def test_an_invalid_member_never_reaches_the_log(row: list[object], complaint: str) -> None:
    """The entry would stay in every log. A number out of range would crash the named node, and an invalid address would break its link."""
    with pytest.raises(BadRequest, match=complaint):
        decode_change(row)
