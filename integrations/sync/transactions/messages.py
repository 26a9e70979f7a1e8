"""The messages that a thread consumes from a topic."""

from typing import Any

from quorate.sync.bridge.calls import run
from quorate.sync.bridge.wrappers import Attribute, Handle, blocking, documented_like
from quorate.transactions.application.topics import topics as aio


class TopicMessage(Handle[aio.TopicMessage]):
    """One delivery of a message from a topic, as yielded by `Coordinator.messages`.

    Call `ack` after handling the message, or `nack` to have it redelivered. Any thread can do so.
    """

    body = Attribute[Any]("The decoded body.")
    id = Attribute[str]("The message id, which is the same for every redelivery.")
    key = Attribute[str]("The ordering key, or an empty string. Messages with the same key are delivered one at a time.")
    sequence = Attribute[int]("The position of the message in its topic, starting at 1.")
    attempt = Attribute[int]("The number of this delivery attempt, starting at 1.")
    published = Attribute[float]("The publication time in Unix seconds, on the cluster's clock.")
    nack = blocking(aio.TopicMessage.nack)

    @documented_like(aio.TopicMessage.ack)
    def ack(self) -> None:
        inner = self._inner
        if inner._can_ack_now:  # There is no outcome to wait for, and the loop runs this before the thread's next call.
            self._runtime.prepare_call()
            self._runtime.loop.call_soon_threadsafe(inner._ack_now)
        else:
            run(inner.ack)
