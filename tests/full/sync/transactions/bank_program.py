"""A service that uses all four kinds of branches, through either API. test_processes.py talks to it over standard input and output.

Arguments: the API ("sync" or "asyncio"), the role, the endpoints, a file for the saga's effects, and the URLs of three databases.

- "join" reads a transaction header, does its work, prints its vote, and waits for the end of its input.
- "join-and-write" also changes account 2 in a last AT session. Only the asyncio API has this role.
- "begin" prints a transaction header, reads a vote, does its own work, and commits if the next line is "commit".
- "finish" only finishes the branches in the XA and AT databases.
- Any other role declares everything, and only finishes branches.
"""

import asyncio
import sys
from contextlib import suppress

import httpx
from sqlalchemy import text

import quorate.sync.transactions
import quorate.transactions
from quorate.transactions.model.header import HEADER

api, role, endpoints, effects, xa_url, at_url, tcc_url = sys.argv[1:]
ACCOUNT = 0 if role.startswith("join") else 1
ADD = text("UPDATE account SET balance = balance + :amount WHERE id = :id")

coordinator = (quorate.sync.transactions if api == "sync" else quorate.transactions).Coordinator(endpoints, service="shop")


def record(effect: str) -> None:
    with open(effects, "a") as file:
        print(effect, file=file)


def call_service(request: httpx.Request) -> httpx.Response:
    print(request.headers[HEADER], flush=True)
    return httpx.Response(200, headers={HEADER: input()})


def adding(amount: int):
    """Returns a phase of the TCC action. The asyncio API awaits the result of `execute`."""

    def reserve(session, account: int):
        return session.execute(ADD, {"amount": amount, "id": account})

    return reserve


if role == "finish":
    coordinator.finish_branches_in("xa", xa_url)
    coordinator.finish_branches_in("at", at_url)
else:
    databases = [coordinator.database("xa", xa_url, mode="xa"), coordinator.database("at", at_url, mode="at")]
    WRITTEN = databases[1:] if role == "begin" else databases  # Only one request of a service can write to its XA database.
    reserve = coordinator.database("tcc", tcc_url, mode="local").action(adding(1))
    reserve.confirm(adding(10))
    reserve.cancel(adding(-1))

    @coordinator.action
    def book(account: int) -> None:
        record(f"book {account}")

    book.confirm(lambda account: record(f"confirm {account}"))
    book.cancel(lambda account: record(f"cancel {account}"))


def work() -> None:
    for database in WRITTEN:
        with database.session() as session:
            session.execute(ADD, {"amount": 1, "id": ACCOUNT})
    reserve(ACCOUNT)
    book(ACCOUNT)


def main() -> None:
    coordinator.start()
    if role == "join":
        with coordinator.join(input()) as joined:
            work()
            print(joined.vote(), flush=True)
    elif role == "begin":
        with suppress(AssertionError), coordinator.begin(timeout=200):
            httpx.Client(transport=httpx.MockTransport(call_service), event_hooks=coordinator.httpx).get("http://127.0.0.1/")
            work()
            assert input() == "commit"
    sys.stdin.read()


async def async_work() -> None:
    for database in WRITTEN:
        async with database.session() as session:
            await session.execute(ADD, {"amount": 1, "id": ACCOUNT})
    await reserve(ACCOUNT)
    await book(ACCOUNT)


async def async_main() -> None:
    async with coordinator:
        if role.startswith("join"):
            async with coordinator.join(await asyncio.to_thread(input)) as joined:
                await async_work()
                if role == "join-and-write":
                    async with databases[1].session() as session:
                        await session.execute(ADD, {"amount": 1, "id": 2})
                print(await joined.vote(), flush=True)
        elif role == "begin":
            with suppress(AssertionError):
                async with coordinator.begin(timeout=200):
                    transport = httpx.MockTransport(lambda request: asyncio.to_thread(call_service, request))
                    client = httpx.AsyncClient(transport=transport, event_hooks=coordinator.httpx)
                    await client.get("http://127.0.0.1/")
                    await async_work()
                    assert await asyncio.to_thread(input) == "commit"
        await asyncio.to_thread(sys.stdin.read)


main() if api == "sync" else asyncio.run(async_main())
