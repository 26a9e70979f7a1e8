"""The load generator for DBOS. It runs the sagas of benchmarks/transactions.py as DBOS workflows.

Usage: dbos_load.py SYSTEM_URL BANK_URL SHOP_URL ACCOUNT_COUNT. Each line of standard input is `dbos|empty-dbos IN_FLIGHT WARM_S SECONDS`.

The workflows are synchronous and run in one thread each, which is faster than DBOS's asyncio API. DBOS's transactions default to
SERIALIZABLE. They use READ COMMITTED here, as Quorate's do.
"""

import asyncio
import random
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from dbos import DBOS, SQLAlchemyDatasource
from generator import Cell
from sqlalchemy import text

CONNECTIONS_MAX = 64
"""The size of each connection pool, which is the size of Quorate's pools."""
ADD = text("UPDATE account SET balance = balance + :cents WHERE id = :account")

Change = Callable[[int, int], None]


def account_step(name: str, url: str) -> Change:
    """Declares a step that adds to a balance. DBOS records the step in the same database transaction, so it takes effect once."""
    source = SQLAlchemyDatasource.create(url, engine_kwargs={"pool_size": CONNECTIONS_MAX, "max_overflow": 0, "pool_pre_ping": False})

    @source.transaction(name=name, isolation_level="READ COMMITTED")
    def add(account: int, cents: int) -> None:
        source.sql_session().execute(ADD, {"account": account, "cents": cents})

    return add


def empty_step(name: str) -> Change:
    return DBOS.step(name=name)(lambda account, cents: None)


def saga(name: str, at_bank: Change, at_shop: Change) -> Callable[[int, int], None]:
    @DBOS.workflow(name=name)
    def transfer(payer: int, payee: int) -> None:
        at_bank(payer, -1)
        try:
            at_shop(payee, 1)
        except Exception:
            at_bank(payer, 1)
            raise

    return transfer


async def measure(work: Callable[[], None], in_flight: int, warm_s: float, measured_s: float) -> None:
    cell = Cell()
    with ThreadPoolExecutor(in_flight) as threads:
        requests = iter(partial(asyncio.get_running_loop().run_in_executor, threads, work), None)
        await cell.measure((cell.repeat(requests) for _ in range(in_flight)), measured_s, warm_s=warm_s)
    cell.report()


def main(system_url: str, bank_url: str, shop_url: str, account_count: int) -> None:
    DBOS(
        config={
            "name": "bench",
            "system_database_url": system_url,
            "sys_db_pool_size": CONNECTIONS_MAX,
            "db_engine_kwargs": {"pool_pre_ping": False},  # Quorate's pools do not ping either.
            "log_level": "WARNING",
        }
    )
    sagas = {
        "dbos": saga("transfer", account_step("bank", bank_url), account_step("shop", shop_url)),
        "empty-dbos": saga("empty", empty_step("first"), empty_step("second")),
    }
    DBOS.launch()

    def run(name: str) -> None:
        sagas[name](random.randrange(account_count), random.randrange(account_count))

    for line in sys.stdin:
        name, in_flight, warm_s, measured_s = line.split()
        asyncio.run(measure(partial(run, name), int(in_flight), float(warm_s), float(measured_s)))
    DBOS.destroy()


if __name__ == "__main__":
    main(*sys.argv[1:4], int(sys.argv[4]))
