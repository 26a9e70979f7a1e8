"""The formatting of operations as text."""

import pytest

from quorate.testkit.checkers.histories.history import Operation
from quorate.testkit.checkers.verdict import Finding
from quorate.testkit.reports import formatting
from quorate.text import capitalized
from tests.support.testkit.checkers.made import history, operation, transactions


@pytest.mark.parametrize(
    ("thing", "output"),
    [
        (None, "nil"),
        (True, "true"),
        (3, "3"),
        ("x", "x"),
        ("account/7", "account/7"),
        ("3", '"3"'),
        ("nil", '"nil"'),
        ("two words", '"two words"'),
        ('"', '"\\""'),
        ("", '""'),
        (b"x", "x"),
        (b"\xff\x00", "0xff00"),
        ((1, "a", ()), "[1, a, []]"),
        ("a\x1b[31m\nb", '"a\\x1b[31m\\nb"'),
        ("a\u202eb", '"a\\u202eb"'),
        ("\ud800", '"\\ud800"'),
    ],
)
def test_a_value_is_formatted_unambiguously_and_without_control_characters(thing: object, output: str) -> None:
    assert output == formatting.value(thing)


@pytest.mark.parametrize(
    ("each", "output"),
    [
        (operation(0, "write", 3, called=0, returned=1), "write 3"),
        (operation(0, "write", 3, called=0, returned=None), "write 3 ?"),
        (operation(0, "write", 3, called=0, returned=1, failed=True), "write 3 ✗"),
        (operation(0, "read", None, None, called=0, returned=1), "read → nil"),
        (operation(0, "read", None, None, called=0, returned=None), "read ?"),
        (operation(0, "cas", (1, 2), False, called=0, returned=1), "cas 1 to 2 → false"),
        (operation(0, "acquire", 1, True, called=0, returned=1), "acquire 1 → true"),
        (operation(0, "acquire", None, None, called=0, returned=1), "acquire"),
        (transactions()[0], "read x → [] · append y 1"),
        (operation(0, "txn", (("r", "x", None), ("append", "y", 1)), called=0, returned=None), "read x · append y 1 ?"),
    ],
)
def test_an_operation_shows_its_request_and_result(each: Operation, output: str) -> None:
    assert output == formatting.operation(each)


@pytest.mark.parametrize(
    ("function", "argument", "result", "output"),
    [
        ("put", "v", 17, "put v → rev 17"),
        ("put", "v", None, "put v"),
        ("write", ("s1", 4, "v"), 17, "write v as s1/4 → rev 17"),
        ("get", None, ("v", 17, 1), "get → v, rev 17"),
        ("get", None, "v", "get → v"),
        ("get", None, None, "get → nil"),
        ("delete", None, (1, 18), "delete → 1 deleted, rev 18"),
        ("cas", ("a", "b"), (True, 19), "cas a to b → true, rev 19"),
        ("cas_revision", (17, None), (False, 19), "cas_revision rev 17 to nil → false, rev 19"),
        ("range", ("a", "c", 2), ((("a", "1", 3, 1), ("b", "2")), 2, 9), 'range [a, c) limit 2 → a="1", b="2", rev 9'),
        ("range", ("a", "", 0), ((), 0, None), "range [a, ∞) → nothing"),
        ("prefix", ("a/", 0), ((("a/1", "v"),), 1, 9), "prefix a/* → a/1=v, rev 9"),
        ("transfer", ("ann", "bob", 30), None, "transfer 30 from ann to bob"),
        (
            "txn",
            ((("value", "k", "=", "v"),), (("put", "k", "w"),), ()),
            (True, (None,), 7),
            "txn if value k = v then put k w → then [nil], rev 7",
        ),
        (
            "watch",
            ("w1", ("prefix", "a"), 3),
            (3, 5, ((4, "put", "ab", "v"), (5, "delete", "a", None)), None),
            "watch w1 of a* from rev 3 → rev 3-5: ab=v @4, a deleted @5",
        ),
        ("watch", ("w1", ("key", "a"), 3), (3, 2, (), 9), "watch w1 of a from rev 3 → rev 3-2: nothing, compacted up to 9"),
        ("cas", "odd", "odder", "cas odd → odder"),
        ("range", (1,), (2, 3, 4, 5), "range [1] → [2, 3, 4, 5]"),
    ],
)
def test_key_value_operations_are_formatted_more_briefly_than_their_tuples(
    function: str, argument: object, result: object, output: str
) -> None:
    assert output == formatting.operation(operation(0, function, argument, result, called=0, returned=1))


def test_the_key_is_named_where_it_is_not_clear() -> None:
    each = operation(0, "write", 3, called=0, returned=1, key="x")

    assert "write 3" == formatting.operation(each)
    assert "write x 3" == formatting.operation(each, with_key=True)


@pytest.mark.parametrize(
    ("text", "columns", "output"), [("abcdefghi", 9, "abcdefghi"), ("abcdefghij", 9, "abcde…hij"), ("漢字漢字漢字", 7, "漢字…字")]
)
def test_long_text_is_elided_in_the_middle_to_fit_its_width(text: str, columns: int, output: str) -> None:
    assert output == formatting.shorten(text, columns)
    assert formatting.display_width(output) <= columns


def test_transactions_are_numbered_by_their_position_in_the_history() -> None:
    assert {0: "T1", 1: "T2", 5: "T3"} == formatting.transaction_names(history(transactions()))


def test_findings_that_the_checker_omitted_are_counted() -> None:
    each = operation(0, "read", None, 1, called=0, returned=1)

    assert "" == formatting.left_out(Finding("G1a", "why"))
    assert "1,200 more of this kind not shown." == formatting.left_out(Finding("G1a", "why", omitted=1200))
    output = formatting.left_out(Finding("not linearizable", "why", "x", (each,), stuck=(0,), omitted=1))
    assert "1 other operation on key x not shown." == output


def test_a_sentence_begins_with_a_capital_letter_and_names_stay_as_they_are() -> None:
    assert ["Process 1 read", "'x' was set", "", "G2"] == [capitalized(text) for text in ("process 1 read", "'x' was set", "", "G2")]
