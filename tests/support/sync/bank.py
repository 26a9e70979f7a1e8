"""A bank with four accounts in a database of its own, for the tests of synchronous transactions."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from sqlalchemy import ForeignKey, NullPool, String, create_engine, make_url, select, text, update
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from quorate.sync.transactions import Coordinator

SYNC_DRIVERS = {"postgresql": "psycopg", "mariadb": "pymysql", "mysql": "pymysql", "sqlite": "pysqlite"}
WAITING = {
    "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
    "mariadb": "SELECT 1 FROM information_schema.processlist WHERE db = database() AND id <> connection_id() AND info LIKE '%UPDATE%'",
}
OPENING = [100, 100, 100, 100]


def only_with_all(*values: str) -> list:
    return [pytest.param(value, marks=pytest.mark.full) for value in values]


SERVERS = only_with_all("postgresql", "mariadb")
KINDS = ["sqlite", *SERVERS]
MODES = [
    "sqlite-local",
    *only_with_all("sqlite-at", "postgresql+asyncpg-xa", "postgresql+psycopg2-at", "mariadb+aiomysql-xa"),
    *only_with_all(*(f"{kind}-{mode}" for kind in ("postgresql", "mariadb") for mode in ("xa", "at", "local"))),
]
"""Each kind of database with each of its modes, as parameters of the `store` fixture. The gate runs only the first."""


class Base(DeclarativeBase): ...


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    balance: Mapped[int]
    entries: Mapped[list[Entry]] = relationship(back_populates="account", order_by="Entry.id")


class Entry(Base):
    __tablename__ = "entry"
    id: Mapped[int] = mapped_column(primary_key=True)
    account_id: Mapped[int] = mapped_column(ForeignKey("account.id"))
    note: Mapped[str] = mapped_column(String(40), unique=True)
    account: Mapped[Account] = relationship(back_populates="entries")


class Stop(Exception):
    """Rolls a test's transaction back."""


def add(session: Session, amount: int, account: int = 0) -> None:
    session.execute(update(Account).where(Account.id == account).values(balance=Account.balance + amount))


class Store:
    """The database as a program without Quorate sees it."""

    def __init__(self, url: str, mode: str) -> None:
        self.url, self.mode, self.kind = url, mode, make_url(url).get_backend_name()
        plain = make_url(url).set(drivername=f"{self.kind}+{SYNC_DRIVERS[self.kind]}")
        self.engine = create_engine(plain, poolclass=NullPool, connect_args={"timeout": 40} if self.kind == "sqlite" else {})
        Base.metadata.create_all(self.engine)
        with Session(self.engine) as session, session.begin():
            session.add_all(Account(id=id, balance=balance) for id, balance in enumerate(OPENING))

    def balances(self) -> list[int]:
        with self.engine.connect() as connection:
            return list(connection.scalars(select(Account.balance).order_by(Account.id)))

    def notes(self) -> list[str]:
        with self.engine.connect() as connection:
            return list(connection.scalars(select(Entry.note).order_by(Entry.id)))

    def is_unlocked(self, account: int = 0) -> bool:
        with self.engine.connect() as connection:
            try:
                if self.kind == "sqlite":
                    connection.exec_driver_sql("PRAGMA busy_timeout = 0")
                    connection.exec_driver_sql("BEGIN IMMEDIATE")
                else:
                    connection.execute(select(Account).where(Account.id == account).with_for_update(nowait=True))
            except OperationalError:
                return False
        return True

    @contextmanager
    def locking(self, account: int) -> Iterator[None]:
        with Session(self.engine) as session:
            add(session, 0, account)
            yield

    def has_lock_wait(self) -> bool:
        with self.engine.connect() as connection:
            return bool(connection.scalar(text(WAITING[self.kind])))


def new_store(request: pytest.FixtureRequest, folder: Path, label: str) -> Store:
    """Creates a database from a label such as "sqlite", "mariadb-at" or "postgresql+psycopg2-xa"."""
    scheme, _, mode = label.partition("-")
    if scheme == "sqlite":
        return Store(f"sqlite:///{folder}/{label}.db", mode or "local")
    server = request.getfixturevalue(scheme.partition("+")[0])
    url = server.url(asyncio.run(server.new_database()), "driver")
    return Store(f"{scheme}://{url.partition('://')[2]}", mode or "local")


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    return new_store(request, tmp_path, getattr(request, "param", "sqlite"))


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    """An embedded coordinator that has not started yet."""
    coordinator = Coordinator(data=tmp_path / "log", service="shop")
    yield coordinator
    coordinator.close()
