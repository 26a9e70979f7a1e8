"""The bounds of a connection to the etcd port. The time and the memory of all connections together are bounded by the node."""

from collections.abc import Callable

from quorate.clock import Timing
from quorate.cluster.etcd.calls import Api, Peer
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.wire.budgets import DROPPED, Account, Budgets

MIB = 1024 * 1024
NEVER = float("inf")
MESSAGE_BYTES_MAX = 2 * MIB
"""The maximum size of a request, before and after decompression. It is etcd's bound: 1.5 MiB of data, and room for the encoding."""
MESSAGES_PER_RECEIVE_MAX = 16
"""The maximum number of requests that one `Call.receive` returns, except for keep-alives."""
CONNECTION_RECEIVED_BYTES_MAX = 64 * MIB
"""The bound on the memory for open calls and their requests, whether complete or partial."""
CONNECTION_UNSENT_BYTES_MAX = 640 * MIB
"""The bound on responses that a client has not read yet. The largest response has 256 MiB, and needs twice that while it is encoded."""
ROOM_BYTES = 256 * 1024
"""A call has no room while it has this many unsent bytes."""
REQUEST_TIMEOUT_MS = 30_000
"""The time that a client has to finish a preface, a frame or a request that it has begun. A large request may take longer while it
arrives at the minimum rate.
"""
STALL_TIMEOUT_MS = 60_000
"""A client that does not read from its socket for this long is disconnected. An ended call whose responses it does not read is reset."""
CLOSE_TIMEOUT_MS = 500
"""The time that a client has to read the last bytes of a connection that is closing."""
UNPARSED_BYTES_MAX = 128 * 1024
"""A connection stops reading from its socket while it has more unparsed bytes than this."""


def message_too_large(size_bytes: int) -> RpcError:
    """Returns gRPC's error for a request above `MESSAGE_BYTES_MAX`, whose text some clients match."""
    return RpcError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {MESSAGE_BYTES_MAX})")


def response_dropped(*, is_stream: bool) -> RpcError:
    """Returns the error for a response that does not fit into the budget. Clients resume a stream that ends with Unavailable."""
    code = Code.UNAVAILABLE if is_stream else Code.RESOURCE_EXHAUSTED
    return RpcError(code, DROPPED)


class Resources:
    """What the connections of one port share."""

    def __init__(self, api: Api, timing: Timing, budgets: Budgets) -> None:
        self.api = api
        self.timing = timing
        self.budgets = budgets
        self.scheduler = budgets.scheduler

    def accounts(self, peer: Peer, is_unread: Callable[[], bool], is_uploading: Callable[[], bool]) -> tuple[Account, Account, Account]:
        """Opens a connection's accounts for responses, requests and large requests."""
        return (
            Account(self.budgets.unsent, peer, peer.close, is_unread, CONNECTION_UNSENT_BYTES_MAX),
            Account(self.budgets.received, peer, peer.close, bytes_max=CONNECTION_RECEIVED_BYTES_MAX),
            Account(self.budgets.uploads, peer, peer.close, is_uploading),
        )
