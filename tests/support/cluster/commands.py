"""Reads key-value commands back, so that a test can look at those that a state machine proposes."""

from msgpack import unpackb

from quorate.cluster.kv_api.commands import Operation


def decode(data: bytes) -> Operation:
    """Returns the Operation of these bytes. Raises ValueError if they are invalid."""
    operation = unpackb(data, use_list=False)
    if type(operation) is not tuple or not operation or type(operation[0]) is not int:
        raise ValueError("a command is an array that begins with its operation number")
    return operation
