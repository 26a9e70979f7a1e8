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
    "9": NodeIdentity(protocol=9, version="0.5.0", upgrade_finished=True, oldest_protocol=9),
    "10": NodeIdentity(protocol=10, version="0.6.0", upgrade_finished=True, oldest_protocol=10),
    "10-unfinished": NodeIdentity(protocol=10, version="0.6.0", oldest_protocol=6),
    "new": NodeIdentity(protocol=PROTOCOL_VERSION, version=RELEASE, oldest_protocol=10),
    "finished": NodeIdentity(protocol=PROTOCOL_VERSION, version=RELEASE, upgrade_finished=True),
    "compatible": NodeIdentity(protocol=PROTOCOL_VERSION, version="0.2.9", upgrade_finished=True),
    "later": NodeIdentity(protocol=PROTOCOL_VERSION + 1, version="9.0.0", upgrade_finished=True),
    "silent": None,
}


@pytest.mark.parametrize(
    ("kinds", "step", "names", "words"),
    [
        ("4 4 4", "stop_all", "n1 n2 n3", "stop all nodes"),
        ("new 4 silent", "stop_all", "n1 n2 n3", "The release on n2 does not allow a rolling upgrade"),
        ("10 10 9", "stop_all", "n1 n2 n3", "Upgrade to 0.6.0 first"),
        ("10 10 10", "roll", "n1 n2 n3", "one node at a time"),
        ("new 10-unfinished new", "roll", "n2", "one node at a time"),
        ("new 10 10", "roll", "n2 n3", "one node at a time"),
        ("finished finished 10", "install", "n3", "rejects n3"),
        ("10 10 silent", "start", "n3", "before you restart any other node"),
        ("new new silent", "start", "n3", "Not finished"),
        ("new new new", "finish", "", "`quorate upgrade finish`"),
        ("finished finished new", "none", "", "is finished"),
        ("finished finished silent", "start", "n3", "is finished"),
        ("finished finished 9", "install", "n3", "rejects n3"),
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
