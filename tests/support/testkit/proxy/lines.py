"""A pipe between two recording ends, in virtual time."""

import zlib
from dataclasses import dataclass, field

import msgpack

from quorate.cluster.wire.codec import encode
from quorate.protocols.core import Message
from quorate.protocols.raft.messages import Heartbeat
from quorate.testkit.proxy.events import Events
from quorate.testkit.proxy.fault import Fault, Mode, no_fault
from quorate.testkit.proxy.framing import Frame, PeerFramer
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.pipe import Pipe
from tests.support.clocks import VirtualClock

MS = 1_000_000


@dataclass(slots=True)
class RememberingEnd:
    """A source and a sink in one."""

    timing: VirtualClock
    written: list[tuple[float, bytes]] = field(default_factory=list)
    """Pairs of (ms since the start, event)."""
    takes: bool = True
    wanted: int = 0
    reading: bool = True
    end: str = ""

    @property
    def writable(self) -> bool:
        return self.takes and not self.end

    def request_write(self) -> None:
        self.wanted += 1

    def write(self, data: bytes) -> None:
        assert not self.end, self
        self.written.append(((self.timing.now_ns() - 1_000 * MS) / MS, data))

    def hold(self, stop: bool) -> None:
        assert self.reading == stop, self
        self.reading = not stop

    def close(self) -> None:
        self.end = self.end or "closed"

    def reset(self) -> None:
        self.end = self.end or "reset"


class Line:
    """The link n1>n2 with one connection."""

    def __init__(self, fault: Fault | None = None, *, mode: Mode = Mode.MESSAGE, seed: int = 1) -> None:
        self.timing = VirtualClock(1_000)
        self.events = Events(self.timing)
        self.link = Link(("n1", "n2"), mode, seed, self.events)
        self.link.set(fault or no_fault(mode), seed, "test" if fault else "")
        self.connect()

    def connect(self, identity: str = "the same two") -> None:
        """Opens another connection and completes its handshake."""
        self.source, self.sink = RememberingEnd(self.timing), RememberingEnd(self.timing)
        self.pipe = Pipe(self.link, self.timing, self.source, self.sink)
        self.pipe.identity = identity
        self.pipe.deliver_undelivered()

    def send(self, *messages: Message) -> None:
        for message in messages:
            self.pipe.put(PeerFramer().feed(packed(message)))

    def beats(self, count: int) -> None:
        """Heartbeats numbered by their round."""
        self.send(*(Heartbeat(1, 0, number) for number in range(count)))

    def rounds(self) -> list[int]:
        """Returns the rounds of the heartbeats that arrived intact, in order."""
        framer = PeerFramer()
        data = b"".join(piece for _, piece in self.sink.written)
        return [msgpack.unpackb(msgpack.unpackb(frame.data)[2][2])[3] for frame in framer.feed(data)]

    def times(self) -> list[float]:
        return [at for at, _ in self.sink.written]


def packed(message: Message) -> bytes:
    """Encodes a message as a node does."""
    payload = encode(message)
    return bytes(msgpack.packb((2, "m", ("default", zlib.crc32(payload), payload))))


def frame_of(message: Message) -> Frame:
    [frame] = PeerFramer().feed(packed(message))
    return frame
