"""Every use of Django's private names, and of the undocumented lists in which a connection tracks its atomic blocks.

This module does not import Django. It reads each attribute without a default, so a renamed one raises AttributeError.

Relies on internals of Django: `_TestState`, `_from_testcase`, and a connection's lists of blocks and commit hooks. After a change:
`AttributeError`; renamed contents of `_TestState` are noticed only by the test. Tested by tests/integration/django/test_cases.py.
"""

import sys
from collections.abc import Callable
from typing import Any


def is_testing() -> bool:
    """Returns True between Django's `setup_test_environment` and `teardown_test_environment`, which every test runner calls."""
    # Django has no public flag. `mail.outbox` is not one, because the in-memory email backend also sets it outside tests.
    utils: Any = sys.modules.get("django.test.utils")
    return hasattr(utils, "setup_test_environment") and hasattr(utils._TestState, "saved_data")


def is_under_test_case(connection: Any) -> bool:
    """Returns True if `django.test.TestCase` has opened any of the connection's atomic blocks. Such a connection never commits."""
    return any(block._from_testcase for block in connection.atomic_blocks)


def is_in_test_case(connection: Any) -> bool:
    """Returns True if the connection's innermost atomic block is the one in which `django.test.TestCase` runs a test."""
    return any(block._from_testcase for block in connection.atomic_blocks[-1:])


def has_commit_hook(connection: Any, hook: object) -> bool:
    """Returns True if a function that was passed to `on_commit` has been neither run nor discarded."""
    return any(function is hook for _, function, _ in connection.run_on_commit)


def take_commit_hooks(connection: Any) -> list[Callable[[], object]]:
    """Removes and returns the functions that the application has passed to `on_commit` in the innermost block. Quorate's own stay."""
    inner = [each for each in connection.run_on_commit if each[0].issuperset(connection.savepoint_ids)]
    taken = [each for each in inner if not str(getattr(each[1], "__module__", "")).startswith("quorate.")]
    connection.run_on_commit = [each for each in connection.run_on_commit if each not in taken]
    return [function for _, function, _ in taken]


def forget_atomic_blocks(connection: Any) -> None:
    """Resets a connection whose atomic blocks were interrupted before they could clean up."""
    connection.in_atomic_block = connection.needs_rollback = connection.closed_in_transaction = False
    connection.atomic_blocks.clear()
    connection.savepoint_ids.clear()
