"""Programs, scripts and configuration files that were written for an earlier release keep working.

The folder `releases` holds the public interface of each release. tests/support/compatibility.py explains how to record another one.
"""

from functools import cache
from pathlib import Path
from pkgutil import resolve_name

import pytest

from quorate import BadRequest, txn
from tests.support.compatibility import Promise, breaking_changes, describe_installed, from_text
from tests.support.sync_parity import public_members

RELEASES = sorted(Path(__file__).with_name("releases").glob("*.txt"))
ACCEPTED = {
    # The manual of this release describes none of these, and 29d1e7e was released without them.
    "799a95c": [
        "quorate.Lease.__init__: no longer takes the parameter calls",
        "quorate.Lease.begin_keeping: was removed",
        "quorate.Watch.__init__: no longer takes the parameter source",
        "quorate.Watch.on_end: was removed",
        "quorate.Watch.on_events: was removed",
        "quorate.Watch.on_lost: was removed",
        "quorate.cluster.chaos.acts.Acts.end: no longer takes the parameter ongoing",
        "quorate.cluster.chaos.acts.Acts.take_over: no longer takes the parameter ongoing",
        "quorate.cluster.chaos.acts.Acts.tried: was removed",
        "quorate.cluster.local.NodeRecord.__init__: no longer takes pid at position 6",
        "quorate.protocols.core.Message.is_beat: was removed",
        "quorate.protocols.core.born: was removed",
        "quorate.protocols.core.message: no longer takes the parameter is_beat",
        "quorate.protocols.raft.HardState.is_beat: was removed",
        "quorate.protocols.raft.Raft.idleness: was removed",
        "quorate.protocols.raft.Raft.office: was removed",
        "quorate.protocols.raft.Raft.turn: was removed",
        "quorate.protocols.raft.Raft: lost the base class LedCore",
        "quorate.protocols.raft.RaftOptions.__init__: no longer takes the parameter beats_together",
        "quorate.protocols.raft.RaftOptions: lost the field beats_together",
    ],
}
"""The breaking changes that are accepted, by release."""
RENAMED_BASES = {"KeyPlace": "KeyBackend", "Participation": "TransactionContext", "Protection": "Policy", "Service": "BackgroundService"}
"""The base classes that were never exported, so that programs could not name them, with their current names."""


def with_current_bases(promise: Promise) -> Promise:
    if promise.kind != "class":
        return promise
    return promise._replace(detail=" ".join(RENAMED_BASES.get(base, base) for base in promise.detail.split()))


def is_stand_in(promise: Promise) -> bool:
    """Returns True for a `WrongStatement`, which programs cannot use because reading it raises AttributeError."""
    return promise.kind == "attribute" and promise.name.endswith((".__enter__", ".__aenter__"))


@pytest.fixture(scope="module")
def current() -> list[Promise]:
    return list(describe_installed())


def test_the_releases_are_recorded() -> None:
    assert {"799a95c", "29d1e7e", "108a68b3", "7f293b63", "fd22ae7b"} <= {release.stem for release in RELEASES}


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
@pytest.mark.interpreted("inspects the bytecode of Replica's methods")
def test_the_public_interface_of_a_release_is_kept(release: Path, current: list[Promise]) -> None:
    recorded = [with_current_bases(promise) for promise in from_text(release.read_text("utf-8")) if not is_stand_in(promise)]

    assert {"class", "coroutine", "command", "option", "setting"} <= {promise.kind for promise in recorded}
    assert ACCEPTED.get(release.stem, []) == breaking_changes(recorded, current)


@pytest.mark.interpreted("inspects the source of Replica's base class")
def test_a_new_member_of_an_exported_class_is_documented_or_starts_with_an_underscore(current: list[Promise]) -> None:
    """Otherwise the record of the next release would turn an internal member into a promise."""
    released = {promise.name.rpartition(".")[::2] for release in RELEASES for promise in from_text(release.read_text("utf-8"))}
    classes = {promise.name: resolve_name(promise.name) for promise in current if promise.kind == "class"}
    added = {promise.name.rpartition(".")[::2] for promise in current} - released

    @cache
    def admitted(owner: str) -> set[str]:
        """A member that a release has promised for a class with the same base is not new."""
        kind = classes[owner]
        bases = {base for base in kind.__mro__ if base.__module__.startswith("quorate")}
        related = {name for name, other in classes.items() if bases.intersection(other.__mro__)}
        return public_members(kind) | {name for other, name in released if other in related}

    assert [] == sorted(f"{owner}.{name}" for owner, name in added if owner in classes and name[0] != "_" and name not in admitted(owner))


def test_txn_bounds_gives_a_range_or_the_range_of_a_prefix() -> None:
    assert (b"a", b"c") == txn.bounds("a", b"c", None)
    assert (b"app/", b"app0") == txn.bounds(start="", end="", prefix="app/")
    with pytest.raises(BadRequest, match="not both"):
        txn.bounds("a", "", "app/")
