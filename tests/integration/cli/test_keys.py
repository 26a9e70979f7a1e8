"""The output and exit codes of the key commands, against a real state machine over TCP."""

import io
import json
from pathlib import Path

import pytest

from quorate.cluster.kv_api.commands import encode, put
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import Overloaded, TooLarge
from quorate.protocols.shared.sessions import IN_SESSION, plain
from tests.support.cli.command import Command, Served
from tests.support.waiting import doubling


class _Input(io.TextIOWrapper):
    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))


def test_get_returns_the_value_that_was_put(typed: Command) -> None:
    put = typed("put", "greeting", "hello")

    assert (0, "revision 1\n") == (put.code, put.out)
    assert (0, "hello\n", "") == typed("get", "greeting")


def test_a_missing_key_exits_with_1(typed: Command) -> None:
    assert (1, "", "no key 'nothing'\n") == typed("get", "nothing")
    assert (1, "null\n", "") == typed("get", "nothing", "--json")


def test_json_has_every_field_and_marks_binary_values(typed: Command) -> None:
    typed("put", "k", "v")
    typed("put", "k", "w")

    shown = json.loads(typed("get", "k", "--json").out)

    assert {"key": "k", "value": "w", "create_revision": 1, "mod_revision": 2, "version": 2, "lease": 0} == shown


def test_binary_values_round_trip(typed: Command, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "blob").write_bytes(b"\xff\x00\x01")
    typed("put", "blob", "--file", str(tmp_path / "blob"))

    assert "/wAB" == json.loads(typed("get", "blob", "--json").out)["value_base64"]
    assert "blob\t\\xff\\x00\\x01\n" == typed("range", "blob").out


def test_a_value_is_read_from_standard_input(typed: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", _Input(b"from a pipe"))
    typed("put", "k", "-")
    monkeypatch.setattr("sys.stdin", _Input(b"again"))
    typed("put", "l")

    assert "k\tfrom a pipe\nl\tagain\n" == typed("range").out


def test_put_shows_what_it_replaced(typed: Command) -> None:
    typed("put", "k", "old")

    assert "was old\nrevision 2\n" == typed("put", "k", "new", "--previous").out


def test_get_reads_a_past_revision(typed: Command) -> None:
    typed("put", "k", "old")
    typed("put", "k", "new")

    assert "old\n" == typed("get", "k", "--revision", "1").out


def test_del_counts_and_says_when_nothing_was_there(typed: Command) -> None:
    for key in ("a/1", "a/2", "b"):
        typed("put", key, "x")

    assert (0, "deleted 2, revision 4\n", "") == typed("del", "--prefix", "a/")
    assert (1, "nothing to delete\n", "") == typed("del", "a/1")


def test_del_refuses_to_delete_everything_by_an_empty_prefix(typed: Command) -> None:
    ran = typed("del", "--prefix", "")

    assert 2 == ran.code
    assert "an empty prefix would delete every key" in ran.err


def test_range_selects_by_prefix_or_bounds_and_counts(typed: Command) -> None:
    for key in ("a/1", "a/2", "b", "c"):
        typed("put", key, key.upper())

    assert "a/1\tA/1\na/2\tA/2\n" == typed("range", "a/").out
    assert "a/2\nb\n" == typed("range", "--from", "a/2", "--to", "c", "--keys").out
    assert "4\n" == typed("range", "--count").out
    assert "c\tC\n" == typed("range", "--reverse", "--limit", "1").out
    assert {"revision": 4, "total": 1, "more": False, "items": [{"key": "b"}]} == json.loads(typed("range", "b", "--keys", "--json").out)


def test_an_empty_range_exits_with_1(typed: Command) -> None:
    assert (1, "", "no keys\n") == typed("range", "nothing/")


def test_a_prefix_and_bounds_exclude_each_other(typed: Command) -> None:
    assert 2 == typed("range", "a/", "--from", "b").code


def test_cas_compares_by_value_revision_or_absence(typed: Command) -> None:
    assert (0, "swapped, revision 1\n", "") == typed("cas", "lock", "--absent", "me")
    assert (1, "not swapped: the value is 'me', revision 1\n", "") == typed("cas", "lock", "--absent", "you")
    assert (0, "swapped, revision 2\n", "") == typed("cas", "lock", "me", "you")
    assert (0, "swapped, revision 3\n", "") == typed("cas", "lock", "--revision", "2", "they")
    assert (0, "deleted, revision 4\n", "") == typed("cas", "lock", "they", "--delete")
    assert (1, "not swapped: the key does not exist\n", "") == typed("cas", "lock", "they", "us")


@pytest.mark.parametrize(
    "words", [("k",), ("k", "old"), ("k", "--absent", "a", "b"), ("k", "--delete", "--absent"), ("k", "--revision", "1", "--absent", "x")]
)
def test_cas_refuses_inconsistent_arguments(typed: Command, words: tuple[str, ...]) -> None:
    assert 2 == typed("cas", *words).code


def test_a_refusal_says_what_to_do_next(typed: Command, served: Served) -> None:
    served.do(lambda: served.cluster["n1"].errors.append(TooLarge("the value has 9 bytes too many")))

    ran = typed("put", "k", "v")

    assert 5 == ran.code
    assert ran.err == (
        "error: the value has 9 bytes too many\n  next: "
        "the limits are 4 KiB per key, 1.5 MiB per value, and 2 MiB and 512 operations per transaction\n"
    )


def test_an_overloaded_cluster_is_retried_until_the_deadline(typed: Command, served: Served) -> None:
    served.do(lambda: served.cluster["n1"].errors.append(Overloaded()))

    assert 0 == typed("put", "k", "v").code


def test_consistency_accepts_three_values(typed: Command) -> None:
    typed("put", "k", "v")

    for word in ("linearizable", "leader", "local", "lin"):
        assert "v\n" == typed("get", "k", "--consistency", word).out
    wrong = typed("get", "k", "--consistency", "eventual")
    assert 2 == wrong.code
    assert "linearizable, leader, local" in wrong.err
    assert 2 == typed("get", "k", "--consistency", "l").code


def test_reading_a_compacted_revision_reports_the_compaction(typed: Command) -> None:
    typed("put", "k", "old")
    typed("put", "k", "new")

    assert "history begins at revision 2\n" == typed("compact", "2").out
    ran = typed("get", "k", "--revision", "1")
    assert 5 == ran.code
    assert "read the current state" in ran.err


def test_without_a_leader_the_error_says_so_and_the_exit_code_is_3(typed: Command, served: Served) -> None:
    served.do(lambda: served.cluster.lead(None))

    ran = typed("get", "k", "--timeout", "0.3")

    assert 3 == ran.code
    assert ran.err.startswith("error: ")
    assert "next: `quorate status` shows which nodes respond" in ran.err


def test_a_write_without_an_answer_is_uncertain(typed: Command, served: Served) -> None:
    node = served.cluster["n1"]

    def propose(connection: ServerConnection, id: int, group: str, command: bytes) -> None:
        if command[0] != IN_SESSION:  # the session opens and closes normally
            connection.reply(id, served.cluster.apply(command))

    served.do(lambda: node.handlers.update(propose=propose))

    for timeout_s in doubling(0.3, "the write is sent before the deadline"):
        if (ran := typed("put", "k", "v", "--timeout", str(timeout_s))).code != 3:
            break

    assert 4 == ran.code
    assert ran.err.startswith("uncertain: ")
    assert "next: before retrying, read the key to check whether the operation took effect" in ran.err


def test_a_local_read_asks_the_named_node_and_no_other(served: Served, quorate: Command) -> None:
    """This includes a node that knows no leader."""
    served.do(lambda: served.cluster.apply(plain(encode(put(b"x", b"1")))))
    served.do(lambda: served.cluster.lead(None))
    n2 = served.cluster["n2"]
    for words in (["get", "x"], ["range"]):
        ran = quorate(*words, "--consistency", "local", "--endpoints", n2.address)
        assert (0, "") == (ran.code, ran.err)

    assert 2 == len(n2.asked("query"))
    assert [] == served.cluster["n1"].requests + served.cluster["n3"].requests

    served.do(n2.crash)

    assert "no node can be reached: 0 of 1 nodes are responding" in quorate("get", "x", "-c", "local", "-e", n2.address, "-t", "0.2").err
