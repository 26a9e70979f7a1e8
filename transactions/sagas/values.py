"""Encodes the arguments, results and signals of durable sagas. None is stored as no bytes at all."""

from typing import Any

from quorate.errors import BadRequest
from quorate.transactions.actions.values import check_fits, pack_value, unpack_value
from quorate.transactions.log import check_tag
from quorate.transactions.records import BRANCH_BYTES_MAX
from quorate.transactions.sagas.commands import SendSignal, SignalRun


def encode(subject: str, value: object) -> bytes:
    """Raises BadRequest, with a message about `subject`, unless another process can restore the value."""
    if value is None:
        return b""
    check_fits(value, subject)
    try:
        data = pack_value(value)
    except BadRequest as error:
        raise BadRequest(f"{subject} cannot be stored: {error.message}") from None
    if len(data) > BRANCH_BYTES_MAX:
        raise BadRequest(f"{subject} must be at most {BRANCH_BYTES_MAX} bytes, got {len(data)}; pass a reference to the data instead")
    return data


def decode(data: bytes) -> Any:
    return unpack_value(data) if data else None


def is_equal(first: bytes, second: bytes) -> bool:
    """Compares two encoded values. Equal sets and dictionaries can have different encodings."""
    return first == second or bool(decode(first) == decode(second))


def signal_command(run: str, name: str, value: object, id: str | None) -> SignalRun | SendSignal:
    fields = run, check_tag(name, "the name of a signal"), encode("the value of the signal", value)
    return SignalRun(*fields) if id is None else SendSignal(*fields, check_tag(id, "id"))
