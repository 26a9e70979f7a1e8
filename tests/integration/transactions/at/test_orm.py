"""Unchanged ORM code: what a unit of work writes is undone, whatever statements SQLAlchemy makes of it."""

from pathlib import Path

import pytest
from sqlalchemy import Engine, ForeignKey, String, delete, func, insert, select, update
from sqlalchemy.event import registry
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, selectinload

from tests.support.transactions.at.shop import Shop, Stop, in_gate_on


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(String(40))
    state: Mapped[str] = mapped_column(String(10), server_default="new")
    version: Mapped[int] = mapped_column()
    lines: Mapped[list[Line]] = relationship(cascade="all, delete-orphan")
    __mapper_args__ = {"version_id_col": version}


class Line(Base):
    __tablename__ = "order_lines"
    order_id: Mapped[int] = mapped_column(ForeignKey("orders.id"), primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    goods: Mapped[str] = mapped_column(String(40))
    pieces: Mapped[int | None]


def new_order(customer: str, pieces: int = 1) -> Order:
    return Order(customer=customer, lines=[Line(number=number, goods="chair", pieces=pieces) for number in (1, 2)])


async def add(session: AsyncSession) -> None:
    order = new_order("Eva")
    session.add(order)
    await session.flush()
    await session.refresh(order)
    assert (True, "new", 1) == (order.id > 2, order.state, order.version)


async def add_many(session: AsyncSession) -> None:
    session.add_all([new_order(f"customer {number}") for number in range(30)])
    await session.flush()
    assert 32 == await session.scalar(select(func.count(Order.id.distinct())))


async def change(session: AsyncSession) -> None:
    orders = (await session.scalars(select(Order).options(selectinload(Order.lines)).order_by(Order.id))).all()
    for order in orders:
        order.customer += "!"
        order.lines[0].pieces = None
    await session.flush()
    orders[0].state = "sent"
    del orders[1].lines[0]


async def remove(session: AsyncSession) -> None:
    for order in (await session.scalars(select(Order).options(selectinload(Order.lines)))).all():
        await session.delete(order)


async def in_bulk(session: AsyncSession) -> None:
    assert 4 == (await session.execute(update(Line).values(pieces=func.coalesce(Line.pieces, 0) + 1))).rowcount  # type: ignore[attr-defined]
    await session.execute(insert(Line), [{"order_id": 1, "number": number, "goods": "x"} for number in range(3, 9)])
    if not session.bind.dialect.insert_returning:  # MySQL
        return
    added = await session.scalars(insert(Order).returning(Order), [{"customer": name, "version": 1} for name in "abc"])
    assert ["a", "b", "c"] == [order.customer for order in added]
    await session.execute(update(Line), [{"order_id": 1, "number": number, "goods": "y"} for number in (1, 2)])
    assert 7 == len((await session.scalars(delete(Line).where(Line.order_id == 1, Line.number > 1).returning(Line.number))).all())


@pytest.mark.full
@pytest.mark.parametrize("work", [add, add_many, change, remove, in_bulk])
@in_gate_on("postgresql")
async def test_a_unit_of_work_is_undone(shop: Shop, work: object) -> None:
    await check_rollback(shop, work)


@pytest.mark.full
@in_gate_on("sqlite")
async def test_an_engine_at_the_address_of_a_collected_one_records_its_writes(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLAlchemy registers listeners under `id(engine)`, and the ORM's statement cache keeps those entries after the engine is collected.

    The allocator decides when an address is reused, so this test gives every engine the same one."""
    monkeypatch.setattr(registry, "id", lambda target: 0 if isinstance(target, Engine) else id(target), raising=False)
    earlier, later = (Shop(shop.kind, shop.url, tmp_path / name) for name in ("earlier", "later"))
    try:
        await check_rollback(later, remove)
    finally:
        await earlier.close()
        await later.close()


async def check_rollback(shop: Shop, work: object) -> None:
    assert callable(work)
    async with shop.database.engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    async with AsyncSession(shop.database.engine) as session, session.begin():
        session.add_all([new_order("Ada"), new_order("Bob", 2)])
    everything = (
        "SELECT o.id, customer, state, version, number, goods, pieces FROM orders o LEFT JOIN order_lines ON order_id = o.id ORDER BY 1, 5"
    )
    before = await shop.rows(everything)
    async with shop.tx:
        with pytest.raises(Stop):
            async with shop.tx.begin(timeout=60):
                async with shop.database.session() as session:
                    await work(session)
                changed = await shop.rows(everything)
                raise Stop

    assert before != changed
    assert before == await shop.rows(everything)
