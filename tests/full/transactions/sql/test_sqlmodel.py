"""SQLModel's session class and models in every mode."""

import pytest
from sqlmodel import Field, SQLModel, select
from sqlmodel.ext.asyncio.session import AsyncSession

from tests.support.transactions.sql.ledger import Ledger, on


class Account(SQLModel, table=True):
    id: int = Field(primary_key=True)
    balance: int


async def spend(session: AsyncSession) -> None:
    account = (await session.exec(select(Account).where(Account.id == 1))).one()
    account.balance -= 10
    await session.commit()
    await session.refresh(account)


@pytest.mark.filterwarnings("ignore:(?s).*session.exec:DeprecationWarning")  # The ledger's own refund calls execute().
@on("postgresql mariadb sqlite:local,action,at")
async def test_a_sqlmodel_session_commits_and_rolls_back_with_the_transaction(ledger: Ledger, way: str) -> None:
    async with ledger.application(way, sessionmaker=AsyncSession) as application:
        await application.commit(spend)
        with pytest.raises(LookupError):
            async with application.tx.begin():
                await application.work(spend)
                raise LookupError

    assert 90 == await ledger.balance()
