"""The simulator's database keeps the contract of a real one."""

import pytest

from quorate.transactions.model.resources import Work
from tests.contracts.resource_manager import COORDINATOR, ResourceManagerContract
from tests.deterministic.transactions.simulated_database import DATA, Key, Server, Session, SimulatedDatabase


class Account:
    """A number that is the sum of one row for each branch."""

    def __init__(self) -> None:
        self.server = Server("bank")
        self._row_count = 0

    async def manager(self) -> SimulatedDatabase:
        database = SimulatedDatabase("bank", self.server, "xa")
        await database.open(COORDINATOR)
        return database

    async def add(self, work: Work, amount: int) -> None:
        assert isinstance(work, Session), work
        self._row_count += 1
        work.changes[Key(DATA, "", str(self._row_count))] = amount

    async def read(self) -> int:
        return sum(value for key, value in self.server.rows.items() if key.table == DATA)


@pytest.fixture
def world() -> Account:
    return Account()


class TestSimulatedDatabase(ResourceManagerContract):
    test_a_lock_wait_is_bounded_by_the_branch_timeout = None  # The model has no row locks.
