"""The errors that end one attempt of a request. The client decides from them whether to retry."""

from quorate.errors import Unavailable, Uncertain


class ConnectionLost(Uncertain):
    """The connection was closed before the response arrived."""


class NotSent(Unavailable):
    """The request was not sent because the connection was already closed, or a stopping node did not accept it."""


class DeadlinePassed(Uncertain):
    """The request timed out before a response arrived."""

    request_id = 0
