"""Blocking requests to one node over its client port, for LocalCluster and `quorate status`.

One connection, one request, one deadline. Every other outcome is Unavailable with the reason."""

import socket
import ssl
from collections.abc import Mapping

import msgpack

from quorate.clock import monotonic
from quorate.cluster.client.status import NodeStatus, decode_status
from quorate.cluster.security.tls.connecting import CLOSED_AT_ONCE
from quorate.cluster.security.tls.credentials import Credentials, connector_to
from quorate.cluster.wire.rpc import CLIENT_FRAME_MAX, CLOSING_ID, pack
from quorate.cluster.wire.tcp import NotResolved, connect_blocking
from quorate.errors import Unavailable, from_wire

RECEIVE_BYTES = 65_536
TIMEOUT_S = 1.0
"""A node on this machine answers within milliseconds; one that does not is stopped or overloaded."""
REQUEST_ID = 1


class Silent(Unavailable):
    """The node accepts connections, but answers nothing."""


def call(address: str, method: str, *params: object, timeout_s: float = TIMEOUT_S, credentials: Credentials | None = None) -> object:
    """The node's answer, or its error, or Unavailable. Without `credentials`, with those of the environment."""
    deadline = monotonic() + timeout_s
    host, _, port = address.rpartition(":")
    host, credentials = host.strip("[]"), credentials or Credentials.from_environment()
    connector = connector_to(host, credentials)
    try:
        with (connector.connect_blocking if connector else connect_blocking)(host, int(port), timeout_s) as connection:
            if isinstance(connection, ssl.SSLSocket):
                try:
                    _ask(connection, "login", credentials.login(), deadline)
                except (EOFError, ConnectionError, ssl.SSLError):
                    raise Unavailable(f"{address} {CLOSED_AT_ONCE}") from None
            return _ask(connection, method, params, deadline)
    except EOFError:
        raise Unavailable(f"{address} closed the connection without an answer") from None
    except TimeoutError:
        raise Silent(f"{address} gave no answer within {timeout_s:g} s") from None
    except ConnectionRefusedError:
        raise Unavailable(f"{address} refuses the connection: nothing listens there") from None
    except NotResolved as error:
        raise Unavailable(f"{address}: its name cannot be resolved ({error})") from None
    except OSError as error:
        raise Unavailable(f"{address}: {error.strerror or error}") from None
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Unavailable(f"{address} does not speak msgpack-RPC: {error!r:.100}") from None


def _ask(connection: socket.socket, method: str, params: tuple[object, ...], deadline: float) -> object:
    unpacker = msgpack.Unpacker(max_buffer_size=CLIENT_FRAME_MAX)
    connection.sendall(pack((0, REQUEST_ID, method, params)))
    while True:
        connection.settimeout(max(0.001, deadline - monotonic()))
        received = connection.recv(RECEIVE_BYTES)
        if not received:
            raise EOFError
        unpacker.feed(received)
        for frame in unpacker:
            match frame:
                case [1, 1, None, result]:
                    return result
                case [1, id, error, _] if id in (REQUEST_ID, CLOSING_ID):
                    raise from_wire(error)


def status(address: str, *, timeout_s: float = TIMEOUT_S, credentials: Credentials | None = None) -> NodeStatus:
    """A node's own status."""
    return decode_status(call(address, "status", timeout_s=timeout_s, credentials=credentials))


def has_stopped(status: NodeStatus) -> bool:
    """Whether a replica of this running process has stopped."""
    return any(group.role == "failed" for group in status.groups.values())


def identity(address: str, *, timeout_s: float = TIMEOUT_S, credentials: Credentials | None = None) -> Mapping[str, object]:
    """Name, cluster and storage id, also for a node that is not part of a cluster yet."""
    answer = call(address, "identity", timeout_s=timeout_s, credentials=credentials)
    if not isinstance(answer, dict):
        raise Unavailable(f"{address} gave no identity but {answer!r:.100}")
    return answer
