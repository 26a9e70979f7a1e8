"""A cluster in a thread of the test's process, and the `quorate` command run against it as a person would type it."""

import pytest

from tests.support.cli.command import quorate, served, typed
from tests.support.waiting import PATIENCE_S

__all__ = ["quorate", "served", "typed"]


@pytest.fixture(autouse=True)
def patient_status(monkeypatch: pytest.MonkeyPatch) -> None:
    """`quorate status` does not take a slow node for a silent one."""
    monkeypatch.setattr("quorate.cluster.overview.polling.STATUS_TIMEOUT_S", PATIENCE_S)
