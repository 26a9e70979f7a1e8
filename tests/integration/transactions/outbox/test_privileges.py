"""The statements that an error recommends are all that an ordinary user needs for the outbox and the inbox."""

from collections.abc import Awaitable
from contextlib import AsyncExitStack
from secrets import token_hex

import pytest
from sqlalchemy import make_url

from quorate.clock import unix_ms
from quorate.errors import BadRequest
from quorate.transactions.application.outbox.administration import OutboxAdministration
from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.outbox import Outbox
from quorate.transactions.application.outbox.store import OutboxStore, ReturnedMessage
from quorate.transactions.application.sql.connections import Connections
from tests.integration.transactions.outbox.receivers import FAST
from tests.integration.transactions.outbox.stores import LONG_S, bodies
from tests.support.databases import WITH_MYSQL, MySQL, Server, as_administrator
from tests.support.transactions.outbox.backlog import send


class User:
    """A user whose name needs quoting and who may create nothing. On PostgreSQL it may not even use the schema on its search path."""

    def __init__(self, server: Server, database: str) -> None:
        self.server, self.database, self.name = server, database, f"Shop-{token_hex(4)}"
        self.connections = Connections("shop", make_url(server.url(database, server.drivers[0])).set(username=self.name))

    async def create(self) -> None:
        if self.server.kind == "postgresql":
            await self.administer(f'CREATE USER "{self.name}"', 'CREATE SCHEMA "My Shop"')
            await self.administer(f'ALTER USER "{self.name}" SET search_path = "My Shop"')
            return
        account = f"'{self.name}'@'127.0.0.1'"
        await self.administer(f"CREATE USER {account} IDENTIFIED BY 'secret'", f"GRANT SHOW VIEW ON {self.database}.* TO {account}")
        if isinstance(self.server, MySQL):
            self.server.log_in(self.name)

    async def administer(self, *statements: str) -> None:
        await as_administrator(self.server, *statements, database=self.database)

    async def follow_advice(self, refused: Awaitable[object]) -> None:
        with pytest.raises(BadRequest, match="As an administrator, run: ") as raised:
            await refused
        await self.administer(*filter(str.strip, str(raised.value).partition("run: ")[2].split(";")))

    async def revoke(self, privilege: str, name: str) -> None:
        if self.server.kind == "postgresql":
            await self.administer(f'REVOKE {privilege} ON "My Shop".{name} FROM "{self.name}"')
        else:
            await self.administer(f"REVOKE {privilege} ON {name} FROM '{self.name}'@'127.0.0.1'")


@pytest.fixture(params=WITH_MYSQL)
async def user(request: pytest.FixtureRequest, closing: AsyncExitStack) -> User:
    server: Server = request.getfixturevalue(request.param)
    user = User(server, await server.new_database())
    closing.push_async_callback(user.connections.close)
    await user.create()
    return user


async def test_one_piece_of_advice_is_enough_for_the_outbox_and_is_repeated_after_a_revoke(user: User) -> None:
    shop = user.connections
    outbox, store, administration = Outbox(shop, None, FAST), OutboxStore(shop), OutboxAdministration(shop)
    await user.follow_advice(outbox.start())
    await send(outbox, shop, 1, 2)
    first, second = await store.claim(10, LONG_S)
    await store.settle([first], [ReturnedMessage(second, "refused", is_dead=True)])
    assert 1 == await administration.retry([])

    await user.revoke(*("USAGE", "quorate_outbox_seq_seq") if user.server.kind == "postgresql" else ("INSERT", "quorate_outbox"))
    await user.follow_advice(send(outbox, shop, 3))
    await send(outbox, shop, 3)
    await user.revoke("UPDATE", "quorate_outbox")
    await user.follow_advice(store.claim(10, LONG_S))
    await user.revoke("SELECT", "quorate_outbox")
    await user.follow_advice(administration.status())

    assert [2, 3] == bodies(await store.claim(10, LONG_S))


async def test_one_piece_of_advice_is_enough_for_the_inbox_and_is_repeated_after_a_revoke(user: User) -> None:
    inbox = Inbox(user.connections)

    async def first() -> bool:
        async with user.connections.engine.begin() as connection:
            return await inbox.is_first_delivery(connection, "billing", "1")

    await user.follow_advice(first())
    assert await first()
    await user.revoke("INSERT", "quorate_inbox")
    await user.follow_advice(first())

    assert not await first()
    async with user.connections.control() as connection:
        assert 1 == await inbox.remove_old(connection, unix_ms()), "only the duplicate's proof has expired"
    assert not await first()


@pytest.mark.parametrize("user", ["postgresql"], indirect=True)
async def test_the_advice_does_not_hide_tables_further_down_the_search_path(user: User, closing: AsyncExitStack) -> None:
    owner = Connections("shop", user.server.url(user.database, user.server.drivers[0]))
    closing.push_async_callback(owner.close)
    await send(Outbox(owner, None, FAST), owner, 1)
    await user.administer(
        f'GRANT USAGE ON SCHEMA "My Shop" TO "{user.name}"', f'ALTER USER "{user.name}" SET search_path = "My Shop", public'
    )
    await user.follow_advice(OutboxStore(user.connections).create())

    assert [1] == bodies(await OutboxStore(user.connections).claim(10, LONG_S))
