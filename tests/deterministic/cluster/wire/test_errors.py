"""Errors over the wire: by their class's name, with their details."""

import pytest

from quorate import Overloaded, QuorateError, Refused, Uncertain
from quorate.errors import REGISTRY, from_wire, to_wire


def test_a_refusal_says_when_to_retry():
    arrived = from_wire(to_wire(Refused("the card is declined", retry_after=1.5)))

    assert (Refused, "the card is declined", True, 1.5) == (type(arrived), arrived.message, arrived.definite, arrived.retry_after)
    assert Refused("no").retry_after is None
    assert issubclass(Overloaded, Refused)


def test_two_errors_of_one_name_cannot_be_defined():
    with pytest.raises(TypeError, match=r"an error class with this name already exists: quorate\.errors\.Uncertain"):
        type("Uncertain", (QuorateError,), {"__module__": "elsewhere"})

    assert Uncertain is type(from_wire(["Uncertain", "perhaps", {}]))


def test_an_unknown_error_decodes_as_its_nearest_known_base_class():
    """This happens when a newer node refuses for a new reason."""
    for above, expected in ((Overloaded, Overloaded), (QuorateError, Refused), (Uncertain, Uncertain)):
        made = type("CardDeclined", (above,), {"__module__": "elsewhere"})("the card is declined", retry_after=1.5)
        body = [*to_wire(made), "a newer field"]
        known = from_wire(body)
        del REGISTRY["CardDeclined"]
        unknown = from_wire([*to_wire(made), "a newer field"])

        assert (type(made), expected) == (type(known), type(unknown))
        assert {"retry_after": 1.5} == known.details == unknown.details
