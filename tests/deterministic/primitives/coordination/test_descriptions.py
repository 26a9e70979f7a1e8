"""Only the note of a contender's description can be long."""

import json

from quorate.primitives.backends.waiter import PARSED_LENGTH_MAX, contender_of

FIELDS = {"who": "web", "task": "", "shared": True, "asked_ms": 0, "entered_ms": 0, "permits": 1}


def test_a_long_note_is_decoded_whole() -> None:
    note = ', "note": "é[' * PARSED_LENGTH_MAX
    assert note == contender_of(json.dumps(FIELDS | {"note": note}).encode(), 1).note


def test_other_long_json_is_not_parsed() -> None:
    assert "an unknown process" == contender_of(json.dumps(FIELDS | {"more": [[]] * PARSED_LENGTH_MAX, "note": ""}), 1).who
