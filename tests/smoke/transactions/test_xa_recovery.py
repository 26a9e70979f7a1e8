"""The coordinator's leader is killed after one of two PostgreSQL databases has committed."""

from quorate.errors import Unavailable
from tests.support.transactions.live_bank import SECOND, Bank


async def test_the_next_leader_completes_phase_two(bank: Bank) -> None:
    async def fail() -> None:
        await bank.kill_leader()
        raise Unavailable("the database is unavailable")

    bank.faults[f"{SECOND} is notified"] = fail

    assert [] == await bank.transfer()
