"""`quorate range` and `del --prefix` with more keys than one reply or one write holds."""

import json

import pytest

from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import DELETED_KEYS_MAX, RANGE_ITEMS_MAX
from quorate.cluster.kv_api.results import LimitReached
from quorate.cluster.wire.rpc import ServerConnection
from quorate.protocols.shared.sessions import plain
from tests.support.cli.command import Command, Served


def fill(served: Served, count: int) -> list[str]:
    """Writes the given number of keys, starting with u/00000."""
    names = [f"u/{number:05}" for number in range(count)]

    def write() -> None:
        for name in names:
            served.cluster.apply(plain(commands.encode(commands.put(name.encode(), b"v"))))

    served.do(write)
    return names


def change_after_the_first_reply(served: Served, *changes: commands.Operation) -> None:
    """The cluster applies these commands between the first reply that holds keys and the next."""
    left = [plain(commands.encode(change)) for change in changes]

    def answer(connection: ServerConnection, id: int, group: str, consistency: int, query: bytes) -> None:
        connection.reply(id, served.cluster.machine.query(query))
        while left:
            served.cluster.apply(left.pop(0))

    for node in served.cluster.nodes.values():
        node.handlers["query"] = answer


@pytest.mark.full
def test_all_keys_are_listed_however_many(typed: Command, served: Served) -> None:
    names = fill(served, 2 * RANGE_ITEMS_MAX + 3)

    listed = typed("range")
    document = json.loads(typed("range", "u/", "--json").out)

    assert (0, "") == (listed.code, listed.err)
    assert [f"{name}\tv" for name in names] == listed.out.splitlines()
    assert names == [item["key"] for item in document.pop("items")]
    assert {"revision": len(names), "total": len(names), "more": False} == document
    assert names[::-1] == typed("range", "--reverse", "--keys").out.splitlines()


@pytest.mark.full
def test_a_limit_above_one_reply_is_kept_exactly(typed: Command, served: Served) -> None:
    names = fill(served, 2 * RANGE_ITEMS_MAX + 3)

    limit = RANGE_ITEMS_MAX + 2
    document = json.loads(typed("range", "--limit", str(limit), "--keys", "--json").out)

    assert names[:limit] == typed("range", "--limit", str(limit), "--keys").out.splitlines()
    assert names[: -limit - 1 : -1] == typed("range", "--limit", str(limit), "--keys", "--reverse").out.splitlines()
    assert (names[:limit], True) == ([item["key"] for item in document["items"]], document["more"])


def test_a_listing_shows_one_revision_though_keys_change_meanwhile(typed: Command, served: Served) -> None:
    names = fill(served, RANGE_ITEMS_MAX + 3)
    change_after_the_first_reply(served, commands.delete(names[-1].encode()), commands.put(b"u/99999", b""))

    assert names == typed("range", "--keys").out.splitlines()


def test_a_listing_that_cannot_be_completed_says_so(typed: Command, served: Served) -> None:
    fill(served, RANGE_ITEMS_MAX + 3)
    change_after_the_first_reply(served, commands.put(b"x", b""), commands.compact(RANGE_ITEMS_MAX + 4))

    ran = typed("range", "--keys")

    assert (5, RANGE_ITEMS_MAX) == (ran.code, len(ran.out.splitlines()))
    assert "only 5,000 of 5,003 keys were listed" in ran.err


@pytest.mark.parametrize(("version", "revision"), [(3, 10_006), (4, 10_005)])
def test_a_large_prefix_takes_several_writes_only_during_an_upgrade(typed: Command, served: Served, version: int, revision: int) -> None:
    served.cluster.store.version = version
    fill(served, DELETED_KEYS_MAX + 3)
    typed("put", "other", "x")

    assert (0, f"deleted 10003, revision {revision}\n", "") == typed("del", "--prefix", "u/")
    assert "other\n" == typed("range", "--keys").out


def test_a_partial_deletion_reports_its_progress(typed: Command, served: Served) -> None:
    served.cluster.store.version = 3
    fill(served, DELETED_KEYS_MAX + 3)
    write = served.cluster["n1"]._propose

    def refuse_the_third(connection: ServerConnection, id: int, group: str, command: bytes) -> None:
        if served.cluster.store.revision > DELETED_KEYS_MAX + 3:
            raise LimitReached("no more today")
        write(connection, id, group, command)

    served.cluster["n1"].handlers["propose"] = refuse_the_third

    ran = typed("del", "--prefix", "u/")

    assert (4, "") == (ran.code, ran.out)
    assert "deleted at least 10,000 keys, but not all: no more today" in ran.err
    assert "run the same command again to delete the rest" in ran.err


def test_a_range_is_sorted_and_filtered_by_its_revisions(typed: Command) -> None:
    for key in "cabc":
        typed("put", key, "v")

    def keys(*options: str) -> str:
        return "".join(typed("range", "--keys", *options).out.split())

    assert ("cab", "cb") == (keys("--sort-by", "created"), keys("--sort-by", "modified", "--reverse", "--limit", "2"))
    assert ("bc", "a") == (keys("--min-modified", "3"), keys("--max-modified", "2"))
    assert ("b", "ac") == (keys("--min-created", "3"), keys("--max-created", "2"))
    assert not json.loads(typed("range", "--min-created", "3", "--limit", "1", "--json").out)["more"]
    assert "cannot be combined" in typed("range", "--count", "--min-created", "3").err


def test_a_condition_of_a_transaction_can_apply_to_a_prefix(typed: Command) -> None:
    once = "txn", "--if", "absent --prefix u/", "--then", "put u/1 v"

    assert [0, 1] == [typed(*once).code, typed(*once).code]
    assert 0 == typed("txn", "--if", "value --prefix u/ = v", "--then", "get u/1").code
