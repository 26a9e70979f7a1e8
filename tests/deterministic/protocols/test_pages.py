"""Each engine's package docstring has a table of all its messages and their fields."""

import re
from dataclasses import fields
from importlib import import_module

import pytest

from quorate.protocols import gossip
from quorate.protocols.core import TAGS
from quorate.protocols.engines import ENGINES
from quorate.protocols.gossip.messages import Ack, Claim, Delta, Heartbeat, Look, Nack, Ping, PingRequest, Recipient, Sync
from quorate.protocols.shared import reads
from quorate.protocols.shared.voting import ballots
from quorate.protocols.textbook import paxos
from quorate.protocols.textbook.paxos import Accept, Accepted, Prepare, Promise, Refused
from quorate.testkit.engine_simulator.engines import load

SHARED = {"raft": (ballots, reads), "kraft": (ballots, reads), "zab": (reads,), "multipaxos": (reads,)}
"""The messages that an engine uses besides its own. Fast Paxos leaves those of Multi-Paxos to that engine's docstring."""


def table(page: str | None) -> tuple[str, dict[str, str]]:
    """Returns the text that applies to all messages, and the row of each message."""
    assert page is not None
    heading, _, *lines = page.partition("\nMessages (")[2].partition("\n\n")[0].splitlines()
    rows = re.split(r"^ {4}(?:F | {2})?([A-Z]\w+) ", "\n".join(lines), flags=re.MULTILINE)[1:]
    return heading, dict(zip(rows[::2], rows[1::2], strict=True))


def check(page: str | None, messages: dict[str, type], elsewhere: str = "") -> None:
    """Checks a docstring's table. `elsewhere` is a message whose fields another docstring describes."""
    heading, rows = table(page)

    assert messages.keys() == rows.keys() - {elsewhere}
    for name, one in messages.items():
        reported = set(re.findall(r"\w+", heading + rows[name]))
        assert [] == [field.name for field in fields(one) if field.name not in reported], name


@pytest.mark.parametrize("engine", sorted(ENGINES))
def test_an_engines_docstring_lists_the_fields_of_each_message(engine: str) -> None:
    names, package = load(engine).messages, f"quorate.protocols.{engine}"
    modules = {f"{package}.messages", *(module.__name__ for module in SHARED.get(engine, ()))}
    sent = [one for one in TAGS.values() if one.__module__ in modules and one.__name__ in names]

    check(import_module(package).__doc__, {one.__name__: one for one in sent})


def test_the_paxos_docstring_lists_the_fields_of_each_message() -> None:
    check(paxos.__doc__, {one.__name__: one for one in (Prepare, Promise, Accept, Accepted, Refused)})


def test_the_gossip_docstring_lists_the_fields_of_each_message() -> None:
    messages = (Ping, Ack, PingRequest, Nack, Claim, Heartbeat, Sync, Delta, Look, Recipient)

    check(gossip.__doc__, {one.__name__: one for one in messages}, elsewhere="Cell")
