"""Hashes a frozen state without stalling the event loop.

A hash depends only on the bytes, not on how they are divided into parts. Any point-in-time view can be hashed, such as the whole state of a
group or only the keys of a `kv.snapshot.FrozenView`.
"""

from collections.abc import Iterable

from xxhash import xxh3_128

from quorate.steps import Steps


def hash_in_steps(parts: Iterable[bytes]) -> Steps[str]:
    """Returns the hash of the concatenated parts as 32 hexadecimal digits."""
    hashed = xxh3_128()
    for part in parts:
        hashed.update(part)
        yield
    return hashed.hexdigest()
