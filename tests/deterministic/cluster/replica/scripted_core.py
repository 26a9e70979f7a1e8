"""A consensus core that returns the effects that a test has scripted."""

from quorate.protocols.core import (
    Configuration,
    Effects,
    MembershipChange,
    Message,
    NodeId,
    Snapshot,
    Status,
    Token,
)


class ScriptedCore:
    """Returns scripted effects and records its inputs."""

    leader: NodeId | None = None
    configuration = Configuration()
    status = Status("follower", 1, None, 0, 1, 0, 0, Configuration())

    def __init__(self) -> None:
        self.fed: list[tuple[object, ...]] = []
        self.script: list[Effects] = []

    def tick(self, elapsed: int = 1) -> None:
        self.fed.append(("tick", elapsed))

    def receive(self, sender: NodeId, message: Message) -> None:
        self.fed.append(("receive", sender))

    def unreachable(self, peer: NodeId) -> None:
        self.fed.append(("unreachable", peer))

    def propose(self, data: bytes, token: Token) -> None: ...

    def read(self, token: Token, *, lease: bool = False) -> None:
        self.fed.append(("read", token))

    def reconfigure(self, change: MembershipChange, token: Token) -> None: ...

    def transfer(self, to: NodeId, token: Token) -> None: ...

    def synced(self, serial: int) -> None:
        self.fed.append(("synced", serial))

    def compact(self, snapshot: Snapshot) -> None: ...

    def received(self, sender: NodeId, snapshot: Snapshot) -> None: ...

    def transferred(self, to: NodeId, snapshot: Snapshot, ok: bool) -> None: ...

    def take(self) -> Effects | None:
        return self.script.pop(0) if self.script else None
