"""The background loop skips only the polls that closely follow another and that would not wait."""

import socket
from selectors import EVENT_READ

from quorate.sync.bridge import loop


def test_a_busy_loop_polls_its_sockets_once_per_interval_and_an_idle_one_always():
    (reader, writer), times = socket.socketpair(), []
    with reader, writer, loop.SparingSelector(lambda: times[-1]) as selector:
        selector.register(reader, EVENT_READ)
        writer.send(b"x")

        def polls(after_intervals, timeout):
            times.append(after_intervals * loop.POLL_INTERVAL_S)
            return bool(selector.select(timeout))

        assert [True, False, False, True, False] == [polls(0, None), polls(0.5, 0), polls(0.9, 0), polls(1.1, 0), polls(1.2, 0)]
        assert polls(1.3, 5)
