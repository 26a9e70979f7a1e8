"""The primitives use the clock, the random generator and the other internals of the client that they run on."""

from random import Random
from unittest.mock import patch

import pytest

from quorate import ManualClock, connect
from quorate.primitives.backends.keys.backend import key_backend

ADDRESS = "127.0.0.1:1"
"""No test connects to it."""


def test_primitives_use_a_clock_and_a_generator_that_a_program_has_assigned() -> None:
    client, clock, rng = connect(ADDRESS), ManualClock(), Random(1)
    client.timing, client.rng = clock, rng
    store = key_backend(client).store
    assert store.timing is clock and store.rng is rng


@pytest.mark.parametrize("name", ["timing", "rng", "background", "kept", "at_close"])
def test_a_compatible_attribute_can_be_read_patched_and_restored(name: str) -> None:
    client = connect(ADDRESS)
    original = getattr(client, name)
    with patch.object(client, name) as replacement:
        assert getattr(client, name) is replacement
    assert getattr(client, name) is original
