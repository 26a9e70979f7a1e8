"""A transfer of the chaos workload takes effect in both accounts or in neither."""

import pytest

from quorate.testkit.chaos.workloads.transactions.audit import Transfer
from quorate.testkit.checkers.histories.history import Outcome


@pytest.mark.parametrize(
    ("outcome", "places", "is_right"),
    [
        (Outcome.OK, ["bank", "shop"], True),
        (Outcome.OK, ["bank"], False),
        (Outcome.OK, [], False),
        (Outcome.FAILED, [], True),
        (Outcome.FAILED, ["bank", "shop"], False),
        (Outcome.UNKNOWN, ["bank", "shop"], True),
        (Outcome.UNKNOWN, [], True),
        (Outcome.UNKNOWN, ["shop"], False),
    ],
)
def test_a_transfer_is_atomic_and_matches_the_outcome_reported_to_its_client(outcome: Outcome, places: list[str], is_right: bool) -> None:
    transfer = Transfer(1, "bank.0", "shop.0", 5, outcome)

    assert is_right == (not transfer.contradiction(places))
