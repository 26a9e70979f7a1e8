"""The wire format of gossip packets, which is the msgpack array [FORMAT, [tag, *fields], ...]. No other module encodes packets.

For any input, `decode` returns well-formed messages or raises ValueError. Messages with an unknown tag are skipped, so that later versions
can add message types. Tags and fields are never reused. A change that older nodes would misinterpret requires a higher FORMAT.
"""

from functools import lru_cache
from ipaddress import ip_address

from msgpack import Packer, unpackb

from quorate.cluster.wire.codec import schema_of
from quorate.cluster.wire.tcp import split_address
from quorate.protocols.core import Message
from quorate.protocols.gossip import Packet
from quorate.protocols.gossip.messages import (
    NAME_BYTES_MAX,
    TAGS_BYTES_MAX,
    Ack,
    Claim,
    Delta,
    Heartbeat,
    Look,
    Nack,
    Ping,
    PingRequest,
    Recipient,
    Sync,
)
from quorate.protocols.gossip.store import Cell, Kind

FORMAT = 1
MESSAGES: dict[int, type[Message]] = {
    1: Ping,
    2: PingRequest,
    3: Ack,
    4: Nack,
    5: Claim,
    6: Cell,
    7: Sync,
    8: Delta,
    9: Look,
    10: Heartbeat,
    11: Recipient,
}
TAGS = {kind: tag for tag, kind in MESSAGES.items()}
Value = str | bytes | int | float | bool
"""The types of the values that applications can store."""
NUMBER_MAX = 1 << 62
"""The upper bound of incarnation numbers and timestamps. A node can increment a number that it receives, and the bound ensures that the
result can still be encoded.
"""

_pack = Packer(use_bin_type=True).pack


def encode(packet: Packet) -> bytes:
    return _pack([FORMAT, *((TAGS[type(message)], *schema_of(type(message)).row(message)) for message in packet.messages)])


def decode(data: bytes) -> Packet:
    """Decodes a packet. Raises ValueError with the reason if it is malformed."""
    try:
        rows = unpackb(data, use_list=False, raw=False)
    except ValueError as error:
        raise ValueError(f"invalid msgpack: {str(error) or type(error).__name__}") from None
    if type(rows) is not tuple or not rows or rows[0] != FORMAT:
        raise ValueError(f"the packet is not in gossip wire format version {FORMAT}")
    return Packet(tuple(message for row in rows[1:] if (message := _message(row)) is not None))


def encode_value(value: Value) -> bytes:
    """Encodes a value for a gossip map or set. Raises OverflowError for an integer of more than 64 bits."""
    return _pack(value)


def decode_value(data: bytes) -> Value:
    """Decodes a value from a gossip map or set. Raises ValueError if the data is not a supported value."""
    value = unpackb(data, use_list=False, raw=False)
    if not isinstance(value, Value):
        raise ValueError(f"a gossip value must be a string, bytes, a number or a boolean, got {type(value).__name__}")
    return value


def _message(row: object) -> Message | None:
    if type(row) is not tuple or not row or type(row[0]) is not int:
        raise ValueError("a gossip message must be an array that begins with its tag (the integer that identifies the message type)")
    kind = MESSAGES.get(row[0])
    if kind is None:
        return None
    message = schema_of(kind).build(row[1:])
    match message:
        case Claim():
            _check_claim(message)
        case Sync():
            for claim in message.claims:
                _check_claim(claim)
        case Cell():
            _check_cell(message)
        case Delta():
            for cell in message.cells:
                _check_cell(cell)
        case PingRequest() if not is_reachable(message.address):
            raise ValueError(
                f"the target of a PingRequest must be a reachable address (an IP address and a port), got {message.address!r:.80}"
            )
    return message


def _check_claim(claim: Claim) -> None:
    if not 0 < len(claim.name.encode()) <= NAME_BYTES_MAX:
        raise ValueError(f"a member's name must be 1 to {NAME_BYTES_MAX} bytes long, got {len(claim.name.encode())} bytes")
    if not is_reachable(claim.address):
        raise ValueError(f"a member must have a reachable address (an IP address and a port), got {claim.address!r:.80}")
    if tags_bytes(claim.tags) > TAGS_BYTES_MAX:
        raise ValueError(f"a member's tags must be within the size limit of {TAGS_BYTES_MAX} bytes, got {tags_bytes(claim.tags)} bytes")
    if not (0 <= claim.incarnation < NUMBER_MAX and 0 <= claim.boot < NUMBER_MAX * 2):
        raise ValueError(
            f"the incarnation or boot number of member {claim.name!r:.80} is out of range, got incarnation={claim.incarnation}, "
            f"boot={claim.boot}"
        )


def _check_cell(cell: Cell) -> None:
    if not (0 <= cell.rank <= cell.stamp < NUMBER_MAX and cell.age_s >= 0):
        raise ValueError(
            f"the rank, timestamp or age of a shared data entry is out of range, got rank={cell.rank}, stamp={cell.stamp}, "
            f"age_s={cell.age_s}"
        )
    # Applications read a whole map or set, so one undecodable entry would make all other entries unreadable.
    match cell.kind, cell.value:
        case Kind.MAP, bytes(value):
            cell.key.decode()
            decode_value(value)
        case Kind.SET, _:
            decode_value(cell.key)


def tags_bytes(tags: tuple[tuple[str, str], ...]) -> int:
    return sum(len(part.encode()) for tag in tags for part in tag)


@lru_cache(maxsize=10_000)
def is_reachable(address: str) -> bool:
    """Returns True if the address is a usable IP address and port. Host names are rejected, because each datagram would need a lookup."""
    try:
        host, port = split_address(address)
        return port > 0 and not ip_address(host).is_unspecified
    except ValueError:
        return False
