"""The replicated log that the engines share: its binary encoding and its in-memory form."""

from quorate.protocols.shared.log.memory import Log
from quorate.protocols.shared.log.packing import HEADER_SIZE, ReceivedBlobs, pack, packed_size, unpack
from quorate.protocols.shared.log.received import unpack_received, unpack_run, unpack_votes

__all__ = ["HEADER_SIZE", "Log", "ReceivedBlobs", "pack", "packed_size", "unpack", "unpack_received", "unpack_run", "unpack_votes"]
