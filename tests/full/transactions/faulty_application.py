"""A bank application without one of the safeguards of its commit protocol. FAULT selects the defect."""

import os
from collections.abc import Mapping

import uvloop

from quorate.errors import Unavailable
from quorate.testkit.chaos.workloads.transactions.application import Application, main
from quorate.transactions.application.api.database import Database
from quorate.transactions.application.sql import database as sql
from quorate.transactions.application.sql.database import SqlDatabase
from quorate.transactions.model.resources import BranchId, BranchResult, Operation


class FaultyDatabase(SqlDatabase):
    """Claims to commit its prepared branches but never does."""

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        if not commit:
            return await super().finish(branch, commit=False, details=details)
        if os.environ["FAULT"] == "rolls back":
            await super().finish(branch, commit=False, details=details)
        return BranchResult.COMMITTED

    async def unfinished(self, coordinator: str) -> dict[BranchId, object]:
        """Hides the forgotten branches from the recovery scan, which would otherwise commit them."""
        return {}


def faulty_admit(insert, written_by, branch: BranchId, operation: Operation, admit=sql.admit) -> bool:
    """Replaces the barrier that decides whether a phase of TCC runs."""
    match os.environ["FAULT"], operation:
        case "cancels without a try", Operation.CANCEL:
            return True
        case ("skips cancel", Operation.CANCEL) | ("skips confirm", Operation.CONFIRM):
            return False
        case "cannot confirm", Operation.CONFIRM:
            raise Unavailable("the confirm phase is broken")
    return admit(insert, written_by, branch, operation)


class FaultyApplication(Application):
    def database(self, name: str, url: str) -> Database:
        database = super().database(name, url)
        if database.mode == "xa":
            database._resource = self.tx._participants.resources[name] = FaultyDatabase(name, url)
        return database


if __name__ == "__main__":
    sql.admit = faulty_admit
    uvloop.run(main(FaultyApplication))
