"""An outbox's metrics in the application's own registry."""

from pathlib import Path

from prometheus_client import CollectorRegistry
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions import Outbox
from quorate.transactions.application.outbox.relay import RelaySettings
from quorate.transactions.application.sql.connections import Connections
from tests.support.waiting import until


async def test_the_backlog_is_exported_for_each_database(tmp_path: Path) -> None:
    registry = CollectorRegistry()
    for name, count in ("shop", 2), ("bank", 0):
        connections = Connections(name, f"sqlite+aiosqlite:///{tmp_path}/{name}.db")
        outbox = Outbox(connections, None, RelaySettings(attempts=20, lease_s=60, backoff_s_max=60))
        for number in range(count):
            async with AsyncSession(outbox.engine) as session, session.begin():
                await outbox.send(session, "orders", {"order": number})
        outbox.export(registry)
        await outbox.start()

        def waiting(name: str = name) -> float | None:
            return registry.get_sample_value("quorate_outbox_waiting", {"database": name})

        await until(lambda: waiting() is not None, "a first look")
        await outbox.stop()
        await connections.close()

        assert count == waiting()
        assert 0 == registry.get_sample_value("quorate_outbox_dead_letters", {"database": name})
