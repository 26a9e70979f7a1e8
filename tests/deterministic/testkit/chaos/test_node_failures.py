"""A node that stopped by itself: which faults explain it, and when."""

import pytest

from quorate.cluster.targets.exits import UnexpectedExit
from quorate.testkit.chaos.checks.node_failures import DETECTION_NS, explain_exit
from quorate.testkit.chaos.faults.injection import Injection
from quorate.testkit.chaos.faults.vocabulary import parse

S = 1_000_000_000


def ending(at_s: float) -> UnexpectedExit:
    return UnexpectedExit("n1", round(at_s * S), "its process ended", ())


def fault(text: str, *nodes: str) -> Injection:
    """Returns a fault that lasts from 10 s to 20 s."""
    made = Injection("1", parse(text), 0, 30, nodes or ("n1",), 10 * S)
    made.ended_ns = 20 * S
    return made


@pytest.mark.parametrize(
    ("text", "at_s", "expected"),
    [
        ("full-disk n1", 9, False),
        ("full-disk n1", 10, True),
        ("fail-disk n1", 20 + DETECTION_NS / S, True),
        ("fail-disk n1", 22, False),
        ("flip-bit n1", 12, True),
        ("flip-bit n1", 99, True),
        ("lying-disk n1", 99, True),
        ("lying-disk n1", 9, False),
        ("kill n1", 12, False),
        ("kill n1 --torn-tail", 20, False),
        ("stop n1", 12, False),
        ("wipe-disk n1", 12, False),
        ("slow-disk n1 5ms", 12, False),
        ("pause n1", 12, False),
        ("clock n1 +5s", 12, False),
        ("corrupt 10%", 12, False),
    ],
)
def test_only_a_disk_fault_explains_a_node_exit(text: str, at_s: float, expected: bool) -> None:
    assert (text if expected else "") == explain_exit(ending(at_s), [fault(text)])


def test_an_address_taken_by_another_program_is_not_reported_as_a_bug() -> None:
    words = 'n1 error cannot run reason="http.listen = 127.0.0.1:26816: error while attempting to bind: address already in use; stop ..."'
    ended = UnexpectedExit("n1", 12 * S, "its process ended", ("n1 info starting", words))

    assert "another program that now listens on its address" == explain_exit(ended, [fault("kill n1")])


def test_a_disk_fault_on_another_node_does_not_explain_an_exit() -> None:
    assert "" == explain_exit(ending(12), [fault("full-disk n2", "n2")])


def test_an_active_or_partly_injected_fault_explains_an_exit() -> None:
    """On a node that stopped within the call that filled its disk, `began_ns` is later than the end."""
    lasting = fault("full-disk n1")
    lasting.ended_ns, lasting.began_ns = None, 13 * S

    assert "full-disk n1" == explain_exit(ending(12), [lasting]) == explain_exit(ending(99), [lasting])
