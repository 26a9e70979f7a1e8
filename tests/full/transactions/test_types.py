"""Type checkers see the arguments, the result and the handlers of a database's action."""

from pathlib import Path

from tests.support.type_checks import check_marked_errors

PROGRAM = """
from typing import assert_type

from sqlalchemy.ext.asyncio import AsyncSession

from quorate.transactions import Coordinator

shop = Coordinator(service="shop").database("shop", "sqlite:///shop.db", mode="local")


@shop.action
async def reserve(session: AsyncSession, pieces: int) -> str:
    return str(pieces)


@reserve.confirm
async def ship(session: AsyncSession, pieces: int) -> None: ...


@reserve.cancel
async def release(session: AsyncSession, pieces: int) -> None: ...


async def order() -> None:
    assert_type(await reserve(3), str)
    await reserve("three")  # arg-type
    await reserve()  # call-arg
"""


def test_mypy_reports_exactly_the_wrong_arguments(tmp_path: Path) -> None:
    check_marked_errors(PROGRAM, tmp_path)
