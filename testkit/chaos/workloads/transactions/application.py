"""An application process that runs transactions on request until it is killed.

The first line of its standard input is the `BankConfig`. Each further line is a request, [id, function, arguments, timeout]. On standard
output, the process writes [0, "ready", null] once it is ready, and then [id, outcome, result] for each request. It exits when its input is
closed. A process that receives no requests acts as a worker and finishes the transactions that other processes have abandoned.

Run it with `python -m quorate.testkit.chaos.workloads.transactions.application`.
"""

import asyncio
import json
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import structlog
import uvloop

from quorate.cluster.client import Client
from quorate.errors import BadRequest, QuorateError
from quorate.testkit.chaos.workloads.transactions.accounts import Accounts, BankConfig
from quorate.testkit.chaos.workloads.transactions.groups import GroupAccounts, GroupLists, place_prefix
from quorate.testkit.chaos.workloads.transactions.ownership import declared_name, marked_id
from quorate.transactions.application.api.coordinator import Coordinator
lazy from quorate.testkit.chaos.workloads.transactions.databases import DatabaseAccounts
lazy from quorate.transactions.application.api.database import Database

RETRY_DELAY_S = 0.2
"""The delay before retrying the connection to the coordinator."""
LINE_BYTES_MAX = 1 << 20


class Application:
    """Runs the requested transactions. It always visits participants in the same order, so two transfers cannot deadlock."""

    def __init__(self, bank: BankConfig) -> None:
        self._client = Client(bank.endpoints, only_given=True)
        self._mode = bank.mode
        self.tx = Coordinator(self._client, service=f"chaos-{bank.run_id}", make_id=partial(marked_id, bank.run_id))
        self._participants: dict[str, Accounts] = {}
        for name, url in bank.databases.items():
            self._participants[name] = DatabaseAccounts(self.database(declared_name(bank.run_id, name), url))
        self._lists: dict[str, GroupLists] = {}
        keys = {group: self.tx.keys(group) for group in dict.fromkeys(bank.groups.values())}
        for place, group in bank.groups.items():
            self._participants[place] = GroupAccounts(keys[group], place_prefix(bank.run_id, place))
            self._lists[place] = GroupLists(keys[group], place_prefix(bank.run_id, place))

    def database(self, name: str, url: str) -> Database:
        return self.tx.database(name, url, mode="local" if self._mode == "tcc" else "xa")

    async def run(self, requests: asyncio.StreamReader) -> None:
        async with AsyncExitStack() as running:
            await self._enter(running)
            write_reply(0, "ready", None)
            async with asyncio.TaskGroup() as tasks:
                while line := await requests.readline():
                    tasks.create_task(self._handle(*json.loads(line)))

    async def _enter(self, running: AsyncExitStack) -> None:
        """Connects the client and the coordinator. Failures are retried, because nodes might be down."""
        for context in (self._client, self.tx):
            while True:
                try:
                    await running.enter_async_context(context)
                    break
                except BadRequest:
                    raise
                except QuorateError:
                    await asyncio.sleep(RETRY_DELAY_S)

    async def _handle(self, id: int, function: str, arguments: Sequence[Any], timeout: float) -> None:
        transaction = self.tx.begin(timeout=timeout, phases=3 if self._mode == "3pc" else 2)
        result: object = None
        try:
            async with transaction:
                match function:
                    case "transfer":
                        await self._transfer(*arguments)
                    case "read":
                        result = [pair for accounts in self._participants.values() for pair in (await accounts.balances()).items()]
                    case "lists":
                        result = [await self._lists[group].take_step(name, number) for group, name, number in arguments]
        except QuorateError as error:
            result = f"{type(error).__name__}: {error}".partition("\n")[0]
        write_reply(id, transaction.outcome.value, result)

    async def _transfer(self, number: int, source: str, target: str, amount: int) -> None:
        changes = {source: -amount, target: amount}
        for place, accounts in self._participants.items():
            for account, change in changes.items():
                if account.rpartition(".")[0] == place:
                    await accounts.add(account, change, number)


def write_reply(id: int, outcome: str, result: object) -> None:
    """Writes a reply to standard output in a single call, so that concurrent replies are never interleaved."""
    sys.stdout.write(json.dumps([id, outcome, result]) + "\n")
    sys.stdout.flush()


async def main(kind: type[Application] = Application) -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    requests = asyncio.StreamReader(limit=LINE_BYTES_MAX)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    await kind(BankConfig.from_json(await requests.readline())).run(requests)


if __name__ == "__main__":
    uvloop.run(main())
