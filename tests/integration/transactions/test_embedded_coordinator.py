"""Errors of an embedded coordinator."""

from contextlib import suppress
from pathlib import Path

import pytest

from quorate.cluster.wire.errors import BadRequest
from quorate.transactions.coordinator import Coordinator
from quorate.transactions.errors import RolledBack


async def test_half_an_id_is_not_taken_for_a_transaction_that_was_rolled_back(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path) as tx:
        async with tx.begin() as deal:
            pass
        with pytest.raises(BadRequest, match="32 hexadecimal digits"):
            await tx.outcome(deal.gid[:20])


async def test_a_call_that_cannot_be_logged_rolls_back_the_whole_also_if_its_error_is_caught(tmp_path: Path) -> None:
    tx = Coordinator(data=tmp_path)
    done = []

    @tx.action
    async def book(seat: object) -> None:
        done.append(("booked", seat))

    @book.cancel
    async def give_back(seat: object) -> None:
        done.append(("gave back", seat))

    async with tx:
        with pytest.raises(RolledBack, match="the log keeps its arguments"):
            async with tx.begin():
                await book("12A")
                with suppress(BadRequest):
                    await book(object())

    assert [("booked", "12A"), ("gave back", "12A")] == done
