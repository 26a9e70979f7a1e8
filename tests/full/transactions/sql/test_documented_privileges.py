"""The privileges that the manual lists are enough."""

import pytest
from sqlalchemy import make_url

from tests.support.databases import new_user
from tests.support.documentation.pages import page, rows
from tests.support.transactions.sql.ledger import Ledger, on, spend
from tests.support.waiting import until


class Stop(Exception):
    pass


@on("postgresql mariadb mysql:xa,local,action mysql8:xa")
async def test_a_user_with_the_listed_privileges_commits_and_rolls_back(ledger: Ledger, way: str, request: pytest.FixtureRequest) -> None:
    server = request.getfixturevalue(request.node.callspec.params["ledger"])
    mode = "local" if way == "action" else way
    table = rows(page("docs/guides/transactions/databases.md").partition("## Required privileges")[2])
    grants = [grant.split("`")[1] for modes, kind, grant in table if mode in modes.split(", ") and kind.lower() in ("all", server.kind)]
    async with ledger.application(way):  # The administrator creates the tables.
        pass
    if server.kind == "postgresql":
        await ledger.execute("REVOKE ALL ON SCHEMA public FROM PUBLIC")
    user = await new_user(server, "SELECT, UPDATE ON account", *grants, database=ledger.engine.url.database)

    async def is_settled() -> bool:
        return 90 == await ledger.balance()

    async with ledger.application(way, make_url(ledger.url).set(username=user)) as application:
        await application.commit(spend)
        with pytest.raises(Stop):
            async with application.tx.begin():
                await application.work(spend)
                raise Stop
        await until(is_settled)
