"""A bank application that claims to commit its prepared branches but never does. FAULT selects what it does instead."""

import os
from collections.abc import Mapping

import uvloop

from quorate.testkit.chaos.workloads.transactions.application import Application, main
from quorate.transactions.api.declared_database import Database
from quorate.transactions.resources import BranchId, BranchResult
from quorate.transactions.sql.database import SqlDatabase


class FaultyDatabase(SqlDatabase):
    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        if not commit:
            return await super().finish(branch, commit=False, details=details)
        if os.environ["FAULT"] == "rolls back":
            await super().finish(branch, commit=False, details=details)
        return BranchResult.COMMITTED

    async def unfinished(self, coordinator: str) -> dict[BranchId, object]:
        """Hides the forgotten branches from the recovery scan, which would otherwise commit them."""
        return {}


class FaultyApplication(Application):
    def database(self, name: str, url: str) -> Database:
        database = super().database(name, url)
        database._resource = self.tx._participants.resources[name] = FaultyDatabase(name, url)
        return database


if __name__ == "__main__":
    uvloop.run(main(FaultyApplication))
