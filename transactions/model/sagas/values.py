"""Encodes the arguments, results and signals of durable sagas. None is stored as no bytes at all."""

from itertools import batched
from typing import Any

from msgpack import packb, unpackb

from quorate.errors import BadRequest
from quorate.transactions.model.log import check_tag
from quorate.transactions.model.records import BRANCH_BYTES_MAX
from quorate.transactions.model.sagas.commands import SendSignal, SignalRun, SignalRunOnce
from quorate.transactions.model.sagas.log import SagaLog
from quorate.transactions.model.sagas.records import digest
from quorate.transactions.model.values import CLASS_KINDS, TYPED, check_fits, pack_value, unpack_value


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


def decode(data: bytes, *, is_exact: bool = True) -> Any:
    """Raises BadRequest if a class is missing, because a replay with a stand-in could take another path."""
    return unpack_value(data, is_exact=is_exact) if data else None


def is_equal(first: bytes, second: bytes) -> bool:
    """Compares two encoded values. Equal sets and dictionaries can have different encodings."""
    return first == second or bool(decode(first) == decode(second))


def fingerprint(key: str, data: bytes) -> bytes:
    """Returns a digest that is the same for equal values of one run in every process. It needs none of their classes."""
    if not data:
        return digest(key)
    if data.startswith(TYPED):
        return digest(key, TYPED, _normalized(unpackb(data[1:])))
    return digest(key, unpackb(data, strict_map_key=False, object_pairs_hook=lambda pairs: {"": sorted(map(packb, pairs))}))


def _normalized(node: Any) -> object:
    """Removes what can differ between the typed encodings of equal values: the order of sets and dicts, and the module of a class."""
    if not isinstance(node, list):
        return node
    kind, *parts = node
    if kind in CLASS_KINDS:
        _, parts[0], _ = parts[0]
    parts = list(map(_normalized, parts))
    group_size = {"set": 1, "frozenset": 1, "dict": 2, "frozendict": 2}.get(kind)
    return kind, sorted(map(packb, batched(parts, group_size, strict=True))) if group_size else parts


def signal_command(run: str, name: str, value: object, id: str | None) -> SignalRun | SendSignal:
    fields = run, check_tag(name, "the name of a signal"), encode("the value of the signal", value)
    return SignalRun(*fields) if id is None else SendSignal(*fields, check_tag(id, "id"))


async def send_signal(log: SagaLog, command: SignalRun | SendSignal, written_ms: int = 0) -> None:
    """Sends a signal in the newest form that the cluster accepts. `written_ms` is the time at which an outbox received it."""
    id = command.id if isinstance(command, SendSignal) else ""
    if id and not log.log.version:  # The command line has sent no heartbeat yet.
        await log.log.alive()
    once = SignalRunOnce(command.run, command.name, command.value, id, fingerprint(command.run, command.value) if id else b"", written_ms)
    await log.signal(once if log.is_strict else command, is_equal)
