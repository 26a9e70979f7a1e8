"""`quorate ring`, as scripts use it."""

import json

from quorate import HashRing, Ketama
from tests.support.cli.command import quorate

__all__ = ["quorate"]


def test_the_command_names_the_node_that_a_program_finds(quorate):
    assert f"{HashRing(['a', 'b', 'c']).node('K')}\n" == quorate("ring", "a", "b", "c", "--key", "K").out
    assert f"{Ketama({'a': 1, 'b': 2}).node('K')}\n" == quorate("ring", "a", "b=2", "--key", "K", "--ketama").out


def test_the_replicas_of_each_key_are_printed_on_one_line(quorate):
    ring = HashRing(["abc"] + ["d", "e"])
    lines = ["\t".join([key, *ring.nodes(key, count=2)]) for key in ("K", "L")]

    assert lines == quorate("ring", "abc", "d", "e", "--key", "K", "--key", "L", "--count", "2").out.splitlines()
    assert {"K": ring.nodes("K", count=1)} == json.loads(quorate("ring", "abc", "d", "e", "--key", "K", "--json").out)


def test_without_a_key_the_shares_are_shown(quorate):
    ran = quorate("ring", "a", "b=3")

    assert ["NODE", "a", "b"] == [line.split()[0] for line in ran.out.splitlines()]
    assert (2, "error: the weight in NAME=WEIGHT must be a number, got 'a=b'\n") == quorate("ring", "a=b")[::2]
