"""Seeded random messages of etcd's API, and random damage to their encodings."""

from random import Random

from quorate.cluster.etcd.messages import Message

_SPLICES = (b"\0", b"\xff", b"\x80" * 9, b"\x7f\xff\xff\xff", b"{", b"}", b"[", b'"', b"\\", b",", b"null", b"1e999", b"\\ud800", b"\r\n")


def random_message(random: Random, kind: type[Message]) -> Message:
    return kind(**_arguments(random, kind.DESCRIPTOR, 5))


def _arguments(random: Random, descriptor, depth_left: int) -> dict[str, object]:
    arguments = {}
    for field in descriptor.fields:
        if depth_left and random.random() < 0.6:
            values = [_value(random, field, depth_left) for _ in range(random.randrange(4) if field.is_repeated else 1)]
            arguments[field.name] = values if field.is_repeated else values[0]
    return arguments


def _value(random: Random, field, depth_left: int) -> object:
    match field.type:
        case field.TYPE_MESSAGE:
            return _arguments(random, field.message_type, depth_left - 1)
        case field.TYPE_BYTES:
            return random.randbytes(random.choice([0, 1, 2, 3, 130]))
        case field.TYPE_STRING:
            return "".join(random.choices('a"\\{}\né\U0001f600', k=random.randrange(5)))
        case field.TYPE_BOOL:
            return random.random() < 0.5
        case field.TYPE_ENUM:
            return random.randrange(len(field.enum_type.values))
        case field.TYPE_UINT32:
            return random.choice([0, 1, 2**32 - 1])
        case field.TYPE_UINT64:
            return random.choice([0, 1, 2**64 - 1])
        case _:
            return random.choice([0, 1, -1, 300, 2**63 - 1, -(2**63)])


def damaged(random: Random, data: bytes) -> bytes:
    """Returns `data` after up to three changes: a flipped bit, or a removed, repeated or inserted run of bytes."""
    changed = bytearray(data)
    for _ in range(random.randint(1, 3)):
        start = random.randrange(len(changed) + 1)
        run = changed[start : start + random.choice([1, 1, 2, 9, 40])]
        flipped = bytes(byte ^ 1 << random.randrange(8) for byte in run[:1]) + run[1:]
        changed[start : start + len(run)] = random.choice([flipped, flipped, flipped, b"", run * 2, random.choice(_SPLICES) + run[1:]])
    return bytes(changed)
