"""Tests which failures count as a timeout, and may therefore be run again."""

import pytest

from quorate import BadRequest, Unavailable
from tests.support.results import is_timeout
from tests.support.waiting import TimedOut


def during(earlier, error):
    error.__context__ = earlier
    return error


@pytest.mark.parametrize(
    "error",
    [TimedOut(), TimeoutError(), Unavailable("no leader"), pytest.fail.Exception("Timeout (>240.0s)"), ExceptionGroup("", [TimedOut()])],
    ids=repr,
)
def test_an_expired_deadline_is_a_timeout(error):
    assert is_timeout(error)


@pytest.mark.parametrize(
    "error",
    [
        AssertionError(),
        BadRequest("no such key"),
        pytest.fail.Exception("DID NOT RAISE"),
        during(TimeoutError(), AssertionError()),
        during(AssertionError(), TimeoutError()),
        during(ExceptionGroup("", [AssertionError()]), TimeoutError()),
        during(pytest.fail.Exception("DID NOT RAISE"), TimeoutError()),
        ExceptionGroup("", [TimedOut(), AssertionError()]),
    ],
    ids=repr,
)
def test_a_violation_is_not_a_timeout_even_if_one_accompanies_it(error):
    assert not is_timeout(error)
