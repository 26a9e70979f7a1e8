"""PostgreSQL users with schemas of their own do not get separate outboxes or inboxes by accident."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from secrets import token_hex

import pytest

from quorate.errors import BadRequest
from quorate.transactions.application.outbox.inbox import Inbox
from quorate.transactions.application.outbox.message import OutboxMessage
from quorate.transactions.application.outbox.store import OutboxStore
from quorate.transactions.application.sql.connections import Connections
from tests.support.databases import Server, as_administrator

Use = Callable[[Connections], Awaitable[bool]]


async def is_first_message(connections: Connections) -> bool:
    store = OutboxStore(connections)
    await store.create()
    async with connections.engine.begin() as connection:
        await store.add(connection, OutboxMessage(token_hex(4), "orders", b"", "text/plain", None, {}), 0)
    return 1 == len(await store.claim(2, 0))


async def is_first_delivery(connections: Connections) -> bool:
    async with connections.engine.begin() as connection:
        return await Inbox(connections).is_first_delivery(connection, "billing", "1")


class Users:
    """Two users of one database, each with a schema of its name."""

    def __init__(self, server: Server, database: str) -> None:
        self.server = server
        self.database = database
        self.names = [f"Web-{token_hex(4)}", f"Cron-{token_hex(4)}"]

    async def administer(self, *statements: str) -> None:
        await as_administrator(self.server, *filter(None, statements), database=self.database)

    async def run(self, index: int, use: Use) -> bool:
        connections = Connections("shop", self.server.url(self.database, "asyncpg", self.names[index]))
        try:
            return await use(connections)
        finally:
            await connections.close()


@pytest.fixture
async def users(postgresql: Server) -> AsyncIterator[Users]:
    users = Users(postgresql, await postgresql.new_database())
    await users.administer(*(f'CREATE {what} "{name}"' for what in ("USER", "SCHEMA AUTHORIZATION") for name in users.names))
    yield users
    await postgresql.execute(f"DROP DATABASE {users.database} WITH (FORCE)")


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("use", [is_first_message, is_first_delivery])
async def test_a_second_user_is_refused_until_it_shares_the_tables_or_asks_for_its_own(users: Users, use: Use, is_shared: bool) -> None:
    assert await users.run(0, use)
    with pytest.raises(BadRequest, match="default search_path would give") as raised:
        await users.run(1, use)
    message = raised.value.message
    await users.administer(*(message.partition("run: ")[2].split(";") if is_shared else [message.split("`")[1]]))

    assert [not is_shared, False] == [await users.run(1, use), await users.run(0, use)]


@pytest.mark.full
@pytest.mark.parametrize("use", [is_first_message, is_first_delivery])
async def test_only_one_of_two_users_that_start_together_creates_the_tables(users: Users, use: Use) -> None:
    results = await asyncio.gather(users.run(0, use), users.run(1, use), return_exceptions=True)

    assert {bool, BadRequest} == set(map(type, results))


@pytest.mark.full
async def test_copies_that_an_earlier_release_has_created_stay_in_use(users: Users) -> None:
    await users.run(0, is_first_delivery)
    web, cron = users.names
    await users.administer(
        f'CREATE TABLE "{cron}".quorate_inbox (LIKE "{web}".quorate_inbox INCLUDING ALL)',
        f'GRANT ALL ON "{cron}".quorate_inbox TO "{cron}"',
    )

    assert await users.run(1, is_first_delivery)
