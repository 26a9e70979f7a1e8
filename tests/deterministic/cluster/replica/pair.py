"""Two replicas that transfer a snapshot. The test delivers every message."""

from pathlib import Path

from quorate.protocols.core import Message
from tests.support.cluster.node.world import World

BIG = [b"%06d" % i + b"x" * 1_017 for i in range(700)]
"""About three chunks."""


def files_of(world: World) -> list[Path]:
    """Returns the files in the replica's snapshot store."""
    return sorted(Path(world.store.directory).iterdir())


class Pair:
    """A sender "n1" with a snapshot, and a receiver "n2"; the test delivers every message between them."""

    def __init__(self, path: Path) -> None:
        self.sender, self.receiver = World(path / "sender"), World(path / "receiver")
        self.lost: list[Message] = []

    async def begin(self) -> Pair:
        await self.sender.begin()
        await self.receiver.begin()
        await self.sender.commit_words(*BIG)
        self.snapshot = await self.sender.work.take()
        return self

    def offer(self) -> None:
        self.sender.work.send("n2", self.snapshot)

    def pass_one(self, *, lose: bool = False) -> Message:
        """Delivers or drops the next message."""
        for source, name, target in ((self.sender, "n1", self.receiver), (self.receiver, "n2", self.sender)):
            if source.sent:
                _, message = source.sent.pop(0)
                if lose:
                    self.lost.append(message)
                else:
                    target.replica.receive(name, message)
                return message
        raise AssertionError("nothing is under way")

    async def pass_all(self) -> list[str]:
        """Delivers messages until none is in flight, and returns their kinds in order."""
        kinds = []
        while self.sender.sent or self.receiver.sent or self.receiver.tasks:
            while self.sender.sent or self.receiver.sent:
                kinds.append(type(self.pass_one()).__name__)
            await self.receiver.finish()
        return kinds

    def pass_time(self, passed_ms: int) -> None:
        for _ in range(passed_ms // 100):
            self.sender.pass_time()
            self.receiver.pass_time()

    def received(self) -> list[tuple[object, ...]]:
        return self.receiver.core.all("received")

    def transferred(self) -> list[tuple[object, ...]]:
        return self.sender.core.all("transferred")
