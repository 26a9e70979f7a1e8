"""Blocking requests to the client port of one node, used by LocalCluster and `quorate status`.

Each call opens a connection and sends one request with a deadline. Any failure to get a response raises Unavailable with the reason.
"""

import socket
import ssl
from collections.abc import Mapping

import msgpack

from quorate.clock import monotonic
from quorate.cluster.client.status import NodeStatus, decode_status
from quorate.cluster.security.tls.connecting import CLOSED_AFTER_HANDSHAKE
from quorate.cluster.security.tls.credentials import Credentials, connector_to
from quorate.cluster.wire.dispatch import CLIENT_FRAME_MAX, CLOSING_ID, pack
from quorate.cluster.wire.tcp import NotResolved, connect_blocking
from quorate.errors import Unavailable, from_wire
from quorate.waits import waiting_for

RECEIVE_BYTES = 65_536
TIMEOUT_S = 1.0
"""The default timeout. A local node responds within milliseconds unless it is paused or overloaded."""
REQUEST_ID = 1


class Silent(Unavailable):
    """The node accepts connections but does not respond."""


def call(
    address: str, method: str, *params: object, timeout_s: float = TIMEOUT_S, credentials: Credentials | None = None, relayed_to: str = ""
) -> object:
    """Calls an RPC method on one node and blocks until the node responds.

    Args:
        address: The client address of the node, as `host:port`.
        method: The name of the method.
        *params: The parameters, which must be serializable with MessagePack.
        timeout_s: The timeout in seconds.
        credentials: The credentials for a node that uses TLS. By default, they are read from the environment.
        relayed_to: The name of another member, to which the node at `address` relays the call.

    Returns:
        The result of the method.

    Raises:
        Unavailable: The node is unreachable or did not respond in time.
        QuorateError: The node responded with an error.
    """
    deadline = monotonic() + timeout_s
    host, _, port = address.rpartition(":")
    host, credentials = host.strip("[]"), credentials or Credentials.from_environment()
    connector = connector_to(host, credentials)
    try:
        with (
            waiting_for(f"a response from {address}"),
            (connector.connect_blocking if connector else connect_blocking)(host, int(port), timeout_s) as connection,
        ):
            login = credentials.login() if isinstance(connection, ssl.SSLSocket) else None
            if relayed_to:
                _request(connection, "relay", (relayed_to, *(login or ("", ""))), deadline)
            if login is not None:
                try:
                    _request(connection, "login", login, deadline)
                except EOFError, ConnectionError, ssl.SSLError:
                    raise Unavailable(f"{address} {CLOSED_AFTER_HANDSHAKE}") from None
            return _request(connection, method, params, deadline)
    except EOFError:
        raise Unavailable(f"{address} closed the connection without responding") from None
    except TimeoutError:
        raise Silent(f"{address} did not respond within {timeout_s:g} s") from None
    except ConnectionRefusedError:
        raise Unavailable(f"{address} refused the connection: nothing is listening on that port") from None
    except NotResolved as error:
        raise Unavailable(f"{address}: cannot resolve the host name ({error})") from None
    except OSError as error:
        raise Unavailable(f"{address}: {error.strerror or error}") from None
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Unavailable(f"{address} did not send a valid msgpack-RPC response: {error!r:.100}") from None


def _request(connection: socket.socket, method: str, params: tuple[object, ...], deadline: float) -> object:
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
    """Returns the status of one node. This call blocks.

    Args:
        address: The client address of the node, as `host:port`.
        timeout_s: The timeout in seconds.
        credentials: The credentials for a node that uses TLS. By default, they are read from the environment.

    Raises:
        Unavailable: The node is unreachable or did not respond in time.
    """
    return decode_status(call(address, "status", timeout_s=timeout_s, credentials=credentials))


def has_stopped(status: NodeStatus) -> bool:
    """Returns whether any replica on this running node has failed."""
    return any(group.role == "failed" for group in status.groups.values())


def identity(address: str, *, timeout_s: float = TIMEOUT_S, credentials: Credentials | None = None) -> Mapping[str, object]:
    """Returns the name, cluster and storage ID of one node, even if the node is not a cluster member yet. This call blocks.

    Args:
        address: The client address of the node, as `host:port`.
        timeout_s: The timeout in seconds.
        credentials: The credentials for a node that uses TLS. By default, they are read from the environment.

    Returns:
        A mapping whose keys are the field names of `NodeIdentity`.

    Raises:
        Unavailable: The node is unreachable or did not return a valid response in time.
    """
    response = call(address, "identity", timeout_s=timeout_s, credentials=credentials)
    if not isinstance(response, dict):
        raise Unavailable(f"{address} returned an invalid identity: {response!r:.100}")
    return response
