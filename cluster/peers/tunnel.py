"""A node's end of a tunnel on which it makes calls of its own (peers.py). It spares a node the import of the whole client."""

import asyncio
from collections.abc import Callable

from quorate.cluster.wire.dispatch import CLOSING_ID, DRAINED_ID, PEER_FRAME_MAX, REQUEST, pack
from quorate.cluster.wire.stream import Stream
from quorate.errors import ProtocolError, Unavailable, from_wire


class Tunnel(Stream):
    """Sends requests to another member. If the connection closes, they raise `Unavailable`, so they must be safe to repeat."""

    def __init__(self, on_closed: Callable[[], object] = bool) -> None:
        super().__init__(frame_size_max=PEER_FRAME_MAX)
        self._closed_callback = on_closed
        self._pending: dict[int, asyncio.Future[object]] = {}
        self._last_id = 0

    def call(self, method: str, params: tuple[object, ...]) -> asyncio.Future[object]:
        if not self.is_open:
            raise Unavailable(self.closed_because or "the tunnel is closed")
        self._last_id += 1
        self.send(pack((REQUEST, self._last_id, method, params)))
        response = self._pending[self._last_id] = asyncio.get_running_loop().create_future()
        return response

    def _on_frame(self, frame: object) -> None:
        match frame:
            case [1, int(request_id), error, _] if request_id in (CLOSING_ID, DRAINED_ID):
                self.abort(from_wire(error).message)
            case [1, int(request_id), error, result]:
                if (response := self._pending.pop(request_id, None)) is None or response.done():
                    return
                if error is None:
                    response.set_result(result)
                else:
                    response.set_exception(from_wire(error))
            case _:
                raise ProtocolError(f"expected a response on a tunnel, got {frame!r:.100}")

    def _on_closed(self, error: Exception | None) -> None:
        while self._pending:
            if not (response := self._pending.popitem()[1]).done():
                response.set_exception(Unavailable(f"the tunnel was closed: {self.closed_because or error or 'by the other node'}"))
        self._closed_callback()
