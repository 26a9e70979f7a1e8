"""`quorate upgrade status` gives the right advice for each combination of releases."""

import json
from importlib.metadata import version

import pytest

from quorate.cli.invocation import Invocation
from quorate.cluster.client.status import NodeIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from tests.support.cli.command import Command

RELEASE = version("quorate")
KINDS = {
    "4": NodeIdentity(protocol=4, version="0.1.0"),
    "5": NodeIdentity(protocol=5, version="0.1.0"),
    "6": NodeIdentity(protocol=6, version="0.2.0", upgrade_finished=True),
    "6-unfinished": NodeIdentity(protocol=6, version="0.2.0"),
    "7": NodeIdentity(protocol=7, version="0.3.0", upgrade_finished=True),
    "7-unfinished": NodeIdentity(protocol=7, version="0.3.0"),
    "8": NodeIdentity(protocol=8, version="0.4.0", upgrade_finished=True, oldest_protocol=8),
    "9": NodeIdentity(protocol=9, version="0.5.0", upgrade_finished=True, oldest_protocol=9),
    "10": NodeIdentity(protocol=10, version="0.6.0", upgrade_finished=True, oldest_protocol=10),
    "new": NodeIdentity(protocol=PROTOCOL_VERSION, version=RELEASE, oldest_protocol=6),
    "new-from-7": NodeIdentity(protocol=PROTOCOL_VERSION, version=RELEASE, oldest_protocol=7),
    "finished": NodeIdentity(protocol=PROTOCOL_VERSION, version=RELEASE, upgrade_finished=True),
    "compatible": NodeIdentity(protocol=PROTOCOL_VERSION, version="0.2.9", upgrade_finished=True),
    "later": NodeIdentity(protocol=PROTOCOL_VERSION + 1, version="9.0.0", upgrade_finished=True),
    "silent": None,
}


@pytest.mark.parametrize(
    ("kinds", "step", "names", "words"),
    [
        ("4 4 4", "stop_all", "n1 n2 n3", "Stop all nodes"),
        ("new 4 silent", "stop_all", "n1 n2 n3", "The release on n2 does not allow a rolling upgrade"),
        ("6 6 5", "stop_all", "n1 n2 n3", "Stop all nodes"),
        ("6 6 6", "roll", "n1 n2 n3", "one node at a time"),
        ("new 6 new", "roll", "n2", "one node at a time"),
        ("new 6-unfinished new", "roll", "n2", "one node at a time"),
        ("7 7 7", "roll", "n1 n2 n3", "one node at a time"),
        ("new-from-7 7 7", "roll", "n2 n3", "one node at a time"),
        ("new 7-unfinished 6", "roll", "n2 n3", "one node at a time"),
        ("new 8 8", "roll", "n2 n3", "one node at a time"),
        ("new 9 9", "roll", "n2 n3", "one node at a time"),
        ("new 10 10", "roll", "n2 n3", "one node at a time"),
        ("9 9 8", "install", "n3", "rejects n3"),
        ("8 8 7", "install", "n3", "rejects n3"),
        ("7 7 6", "install", "n3", "rejects n3"),
        ("new-from-7 new-from-7 6", "install", "n3", "rejects n3"),
        ("finished finished 7", "install", "n3", "rejects n3"),
        ("6 6 silent", "start", "n3", "before you restart any other node"),
        ("new new silent", "start", "n3", "Not finished"),
        ("new new new", "finish", "", "`quorate upgrade finish`"),
        ("finished finished new", "none", "", "is finished"),
        ("finished finished silent", "start", "n3", "is finished"),
        ("finished finished 6", "install", "n3", "rejects n3"),
        ("finished finished 4", "install", "n3", "rejects n3"),
        ("finished compatible compatible", "roll", "n2 n3", "No `quorate upgrade finish` is needed"),
        ("later finished finished", "use_newer_command", "n1", "from that release"),
    ],
)
def test_the_advice_in_text_and_json(
    quorate: Command, monkeypatch: pytest.MonkeyPatch, kinds: str, step: str, names: str, words: str
) -> None:
    members = {f"n{number}": KINDS[kind] for number, kind in enumerate(kinds.split(), 1)}
    monkeypatch.setattr(Invocation, "with_client", lambda *_: members)

    text, document = quorate("upgrade", "status").out, json.loads(quorate("upgrade", "status", "--json").out)

    assert (step, names.split(), step == "finish") == (document["next"], document["next_members"], document["can_finish"])
    assert words in document["advice"] == text.splitlines()[-1]
    assert (step == "roll") == ("one node at a time" in text)
