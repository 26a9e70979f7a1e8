"""A real PostgreSQL replica is promoted after it has received the first phase of a branch, but not the second."""

import asyncio
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import text

from quorate import Client
from quorate.transactions import Coordinator, Outcome
from tests.support.databases import PostgreSQL, running
from tests.support.replication import replica_of
from tests.support.transactions.services import Stop, cluster, new_stock, sql, stock_of, until_ended
from tests.support.waiting import PATIENCE_S, until

__all__ = ["cluster"]


@pytest.mark.parametrize(("mode", "outcome", "expected"), [("xa", Outcome.COMMITTED, 7), ("at", Outcome.ROLLED_BACK, 10)])
async def test_the_second_phase_is_repeated_on_the_promoted_replica(cluster: Client, tmp_path: Path, mode, outcome, expected) -> None:
    with running(PostgreSQL, uuid4().hex) as primary:
        url = await new_stock(primary, tmp_path, "bank")
        with running(replica_of(primary), uuid4().hex) as replica:
            replica_url = url.replace(str(primary.port), str(replica.port))
            hosts = f"127.0.0.1:{primary.port},127.0.0.1:{replica.port}"
            coordinator = Coordinator(cluster)
            bank = coordinator.database(
                "bank", f"postgresql://admin@{hosts}/{url.rpartition('/')[2]}?target_session_attrs=read-write", mode=mode
            )
            finish = coordinator._participants.finish

            async def finish_without_the_replica(*arguments: object, **options: object) -> object:
                [(position,)] = await sql(url, "SELECT CAST(pg_current_wal_flush_lsn() AS text)")
                await until(lambda: sql(replica_url, f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{position}'"))
                await asyncio.to_thread(replica.kill)
                return await finish(*arguments, **options)

            async def has_followed() -> bool:
                return expected == await stock_of(replica_url)

            coordinator._participants.finish = finish_without_the_replica
            async with coordinator:
                identity = bank._resource.identity
                with suppress(Stop):
                    async with coordinator.begin(timeout=PATIENCE_S) as tx:
                        async with bank.session() as session:
                            await session.execute(text("UPDATE stock SET n = n - 3"))
                        if outcome is Outcome.ROLLED_BACK:
                            raise Stop
                assert outcome == await until_ended(cluster, tx.gid)
                await asyncio.to_thread(primary.kill)
                await asyncio.to_thread(replica.start)
                assert not await has_followed()
                await sql(replica_url, "SELECT pg_promote()")

                await until(has_followed)
                assert identity == await bank._resource.read_identity()
