"""The digest of a state: equal where the same entries were applied, whether from the log or from a snapshot."""

from pathlib import Path

import pytest

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import encode
from quorate.cluster.node.rpc.client import digest
from quorate.cluster.replica.replica import Replica
from quorate.errors import Unavailable
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared.sessions import Sessions, in_session, open_session
from tests.support.cluster.node.world import World


async def replica_of(path: Path, *written: bytes) -> Replica:
    world = await World(path, Sessions(KeyValueMachine())).begin()
    opened = open_session(b"n" * 16, 60_000)
    envelopes = [in_session(1, at, 0, encode(commands.put(b"k", value))) for at, value in enumerate(written, 1)]
    await world.commit(*(Entry(at, 2, 0, Kind.COMMAND, data) for at, data in enumerate([opened, *envelopes], 1)))
    return world.replica


async def test_equal_logs_give_equal_digests_and_unequal_ones_do_not(tmp_path: Path) -> None:
    one, other = await replica_of(tmp_path / "1", b"a", b"b"), await replica_of(tmp_path / "2", b"a", b"b")
    differs = await replica_of(tmp_path / "3", b"a", b"c")
    first = await digest(one)

    assert (3, 2) == (first["index"], first["term"])
    assert first == await digest(other)
    assert first["digest"] != (await digest(differs))["digest"]


async def test_a_state_that_came_as_a_snapshot_has_the_digest_of_its_log(tmp_path: Path) -> None:
    one, other = await replica_of(tmp_path / "1", b"a", b"b"), await replica_of(tmp_path / "2")
    for _ in other.applier.machine.restore(list(one.applier.machine.freeze()())):
        pass

    assert (await digest(one))["digest"] == (await digest(other))["digest"]


async def test_a_stopped_replica_returns_no_digest(tmp_path: Path) -> None:
    replica = await replica_of(tmp_path / "1", b"a")
    replica.stop()
    with pytest.raises(Unavailable):
        await digest(replica)
