"""Applies commands to the state machine of topics as a replicated log would."""

from msgpack import packb, unpackb

from quorate.protocols.core import Entry, Kind
from quorate.transactions.model.encoding import stamped
from quorate.transactions.node.broker.machine import TopicsMachine

NOW_MS = 1_700_000_000_000
TOPIC, GROUP = "orders", "billing"


def gid(number: int) -> str:
    return f"{NOW_MS:012x}{number:020x}"


def row(id: str, topic: str = TOPIC, key: str = "", body: object = None) -> tuple[str, str, str, bytes]:
    return topic, id, key, packb(body)


class Log:
    """One replica, and the timestamp of its commands."""

    def __init__(self) -> None:
        self.machine = TopicsMachine()
        self.now_ms = NOW_MS
        self.index = 0

    def write(self, *operation: object) -> list[object]:
        """Applies one operation in an entry of its own."""
        self.index += 1
        entry = Entry(self.index, 1, self.index, Kind.COMMAND, stamped(self.now_ms, packb([operation])))
        [answer] = unpackb(self.machine.apply(entry))
        assert isinstance(answer, list)
        return answer

    def ask(self, *query: object) -> list[object]:
        answer: list[object] = unpackb(self.machine.query(packb(query)))
        return answer
