"""A coordinator that is embedded in its program, with its log in a folder."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.cluster.storage.errors import DirectoryInUse
from quorate.errors import BadRequest
from quorate.transactions import Coordinator
from quorate.transactions.model.errors import RolledBack


async def test_a_truncated_id_is_not_reported_as_rolled_back(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path, service="shop") as tx:
        async with tx.begin() as deal:
            pass
        with pytest.raises(BadRequest, match="32 hexadecimal digits"):
            await tx.outcome(deal.gid[:20])


async def test_a_call_that_cannot_be_logged_rolls_back_the_transaction_even_if_its_error_is_caught(tmp_path: Path) -> None:
    tx = Coordinator(data=tmp_path, service="shop")
    done = []

    @tx.action
    async def book(seat: object) -> None:
        done.append(("booked", seat))

    @book.cancel
    async def compensate(seat: object) -> None:
        done.append(("compensated", seat))

    async with tx:
        with pytest.raises(RolledBack, match="are stored in the log"):
            async with tx.begin():
                await book("12A")
                with suppress(BadRequest):
                    await book(object())

    assert [("booked", "12A"), ("compensated", "12A")] == done


async def test_a_transaction_is_announced_only_once_its_first_entry_is_in_the_log(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path, service="shop") as tx:
        async with tx.begin() as deal, tx.begin():
            first = asyncio.create_task(deal._registrar.announce())
            await asyncio.sleep(0)
            await deal._registrar.announce()

            assert first.done()
            assert 1 == deal._life.log.group_commit.open_count
        assert 0 == deal._life.log.group_commit.open_count


async def test_a_second_embedded_coordinator_on_one_directory_recommends_a_cluster(tmp_path: Path) -> None:
    async with Coordinator(data=tmp_path, service="shop"):
        with pytest.raises(DirectoryInUse, match="Several worker processes need a cluster"):
            await Coordinator(data=tmp_path, service="shop").__aenter__()
