"""msgpack-RPC over a stream. The frames are [0, id, method, params], [1, id, error, result] and [2, method, params].

stream.py frames the bytes, paced.py bounds the time and the memory that a client uses, and dispatch.py calls the handlers.
"""

from collections.abc import Callable

from quorate.cluster.wire.dispatch import NOTIFICATION, RequestStream, closing_frame, pack
from quorate.cluster.wire.methods import Caller
from quorate.errors import QuorateError, Unavailable


class ServerConnection(RequestStream):
    """The server side of a client connection. Each RPC handler receives it as its first argument.

    The connection looks up the method of each request, validates the parameters, and calls the handler. The handler responds with `reply`
    or `fail`, either immediately or later. The node creates these objects, so services do not need to.

    Args:
        methods: The available methods, keyed by name.
        frame_size_max: The maximum size of a request, in bytes.
        outbox: An outbox that flushes the writes of several connections together.
        on_open: A callback that runs when the connection is established.
        on_closed: A callback that runs when the connection has closed.
        meters: The meters that count and time the requests.
        budgets: The time and the memory that the connection shares with others. Without them, its time is not limited.
    """

    member: str
    """The name of the node at the other end, if the connection is a tunnel that carries the requests of that node's clients."""
    caller: Caller | None
    in_flight: int
    """The number of requests that have been received but have no response yet."""
    at_end: list[Callable[[], object]]
    """Callbacks that run when the connection has closed. A service can append a function to release its per-connection state."""

    def close(self, because: str) -> None:
        """Sends the reason to the client, flushes the queued responses, and closes the connection.

        Args:
            because: The reason, which the client reports in its error messages.
        """
        if self.is_open:
            self.send(closing_frame(Unavailable(because)))
        super().close(because)

    def reply(self, request_id: int, result: object) -> None:
        """Sends a successful response to a request. If the node has no memory left for a large one, the client gets `Uncertain` instead.

        Args:
            request_id: The request ID that the handler received.
            result: The result, which must be serializable with MessagePack.
        """
        self._reply(request_id, result)

    def fail(self, request_id: int, error: QuorateError) -> None:
        """Sends an error response to a request.

        Args:
            request_id: The request ID that the handler received.
            error: The error to raise in the client.
        """
        self._fail(request_id, error)

    def notify(self, method: str, params: list[object]) -> None:
        """Sends a notification to the client. The notification is dropped if the connection is closed.

        Args:
            method: The name of the notification. For `Client.subscribe`, use the name of the method that started the subscription.
            params: The parameters, which must be serializable with MessagePack. For `Client.subscribe`, the first is the subscription ID.
        """
        self.send(pack((NOTIFICATION, method, params)))
