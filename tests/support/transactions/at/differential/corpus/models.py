"""The SQLAlchemy models of the corpus, a small shop, with their rows."""

import enum
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID

from sqlalchemy import JSON, Column, Computed, ForeignKey, LargeBinary, Numeric, String, Table, UniqueConstraint, create_mock_engine, func
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from tests.support.transactions.at.differential.cases import Dumped, Schema
from tests.support.transactions.at.differential.corpus.schemas import assemble
from tests.support.transactions.at.differential.definitions import LONG_AGO

TOKEN = UUID("0123abcd-0000-4000-8000-00000000abcd")


class Base(DeclarativeBase):
    type_annotation_map = {str: String(80), Decimal: Numeric(10, 2), dict: JSON, bytes: LargeBinary}


class Status(enum.Enum):
    NEW = 1
    PAID = 2
    SHIPPED = 3


product_tags = Table(
    "product_tags",
    Base.metadata,
    Column("product_id", ForeignKey("products.id", ondelete="CASCADE"), primary_key=True),
    Column("tag_id", ForeignKey("tags.id", ondelete="CASCADE"), primary_key=True),
)
wishes = Table(
    "wishes",
    Base.metadata,
    Column("user_id", ForeignKey("users.id", ondelete="CASCADE")),
    Column("product_id", ForeignKey("products.id", ondelete="CASCADE")),
    UniqueConstraint("user_id", "product_id"),
)
user_roles = Table("user_roles", Base.metadata, Column("user_id", ForeignKey("users.id")), Column("role_id", ForeignKey("roles.id")))
"""An association table without any key, as in the basic example of SQLAlchemy's manual."""
events = Table("events", Base.metadata, Column("name", String(80)), Column("payload", JSON))


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str] = mapped_column(unique=True)
    name: Mapped[str | None]
    settings: Mapped[dict | None]
    updated_at: Mapped[datetime] = mapped_column(server_default=func.now(), onupdate=func.now())
    orders: Mapped[list[Order]] = relationship(back_populates="user", cascade="all, delete-orphan", order_by="Order.id")
    profile: Mapped[Profile | None] = relationship(cascade="all, delete-orphan", passive_deletes=True)
    wished: Mapped[list[Product]] = relationship(secondary=wishes)
    roles: Mapped[list[Role]] = relationship(secondary=user_roles)


class Role(Base):
    __tablename__ = "roles"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


class Profile(Base):
    __tablename__ = "profiles"
    user_id: Mapped[int] = mapped_column(ForeignKey("users.id", ondelete="CASCADE"), primary_key=True)
    avatar: Mapped[bytes | None]


class Token(Base):
    __tablename__ = "tokens"
    id: Mapped[UUID] = mapped_column(primary_key=True)
    user_id: Mapped[int] = mapped_column(ForeignKey("users.id", ondelete="CASCADE"))
    is_revoked: Mapped[bool] = mapped_column(default=False)


class Category(Base):
    __tablename__ = "categories"
    id: Mapped[int] = mapped_column(primary_key=True)
    parent_id: Mapped[int | None] = mapped_column(ForeignKey("categories.id", ondelete="CASCADE"))
    name: Mapped[str]
    children: Mapped[list[Category]] = relationship(passive_deletes=True)


class Product(Base):
    __tablename__ = "products"
    id: Mapped[int] = mapped_column(primary_key=True)
    category_id: Mapped[int | None] = mapped_column(ForeignKey("categories.id", ondelete="SET NULL"))
    sku: Mapped[str] = mapped_column(unique=True)
    price: Mapped[Decimal]
    stock: Mapped[int] = mapped_column(server_default="0")
    category: Mapped[Category | None] = relationship()
    tags: Mapped[list[Tag]] = relationship(secondary=product_tags)


class Tag(Base):
    __tablename__ = "tags"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    user_id: Mapped[int] = mapped_column(ForeignKey("users.id"))
    status: Mapped[Status] = mapped_column(default=Status.NEW)
    user: Mapped[User] = relationship(back_populates="orders")
    lines: Mapped[list[Line]] = relationship(cascade="all, delete-orphan", passive_deletes=True, order_by="Line.number")


class Line(Base):
    __tablename__ = "order_lines"
    order_id: Mapped[int] = mapped_column(ForeignKey("orders.id", ondelete="CASCADE"), primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    product_id: Mapped[int] = mapped_column(ForeignKey("products.id"))
    quantity: Mapped[int]
    cents: Mapped[int]
    total: Mapped[int | None] = mapped_column(Computed("quantity * cents", persisted=True))


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}


class Employee(Base):
    __tablename__ = "employees"
    id: Mapped[int] = mapped_column(primary_key=True)
    type: Mapped[str]
    name: Mapped[str]
    __mapper_args__ = {"polymorphic_on": "type", "polymorphic_identity": "employee"}


class Engineer(Employee):
    __tablename__ = "engineers"
    id: Mapped[int] = mapped_column(ForeignKey("employees.id"), primary_key=True)
    language: Mapped[str]
    __mapper_args__ = {"polymorphic_identity": "engineer"}


class DailySales(Base):
    __tablename__ = "daily_sales"
    day: Mapped[date] = mapped_column(primary_key=True)
    sold: Mapped[int] = mapped_column(server_default="0")


class Setting(Base):
    __tablename__ = "settings"
    key: Mapped[str] = mapped_column(primary_key=True)
    value: Mapped[str]


_ROWS = [
    f"users VALUES (1, 'ann@example.org', 'Ann', '{{\"theme\": \"dark\"}}', {LONG_AGO}), (2, 'bob@example.org', NULL, NULL, {LONG_AGO})",
    f"users VALUES (3, 'cyd@example.org', 'Cyd', NULL, {LONG_AGO})",
    "roles VALUES (1, 'admin'), (2, 'buyer')",
    "user_roles VALUES (1, 1), (1, 2)",
    "profiles VALUES (1, NULL), (3, NULL)",
    f"tokens VALUES ('{TOKEN.hex}', 3, false)",
    "categories VALUES (1, NULL, 'Home'), (2, 1, 'Kitchen'), (3, 2, 'Knives')",
    "products VALUES (1, 2, 'pan', 19.5, 10), (2, 3, 'knife', 7.25, 5), (3, NULL, 'lamp', 30, 0)",
    "tags VALUES (1, 'sale'), (2, 'new'), (3, 'steel')",
    "product_tags VALUES (1, 1), (1, 3), (2, 3), (3, 1)",
    "wishes VALUES (1, 3), (3, 1)",
    "orders VALUES (1, 1, 'NEW'), (2, 1, 'PAID'), (3, 2, 'NEW')",
    "order_lines (order_id, number, product_id, quantity, cents) VALUES (1, 1, 1, 2, 1950), (1, 2, 2, 1, 725), (3, 1, 2, 4, 725)",
    "accounts VALUES (1, 100, 1), (2, 50, 4)",
    "employees VALUES (1, 'employee', 'Eve'), (2, 'engineer', 'Max')",
    "engineers VALUES (2, 'C')",
    "daily_sales VALUES ('2024-01-01', 3)",
    "settings VALUES ('currency', 'EUR')",
    "events VALUES ('start', NULL)",
]


def schema(kind: str) -> Schema:
    create: list[str] = []
    engine = create_mock_engine(f"{kind}://", lambda element, *_, **__: create.append(str(element.compile(dialect=engine.dialect))))
    Base.metadata.create_all(engine, checkfirst=False)
    quote = engine.dialect.identifier_preparer.quote
    tables = Base.metadata.sorted_tables
    dumped = [Dumped(table.name, [quote(column.name) for column in table.columns]) for table in tables]
    return assemble(kind, create, dumped, _ROWS, {table.name: "id" for table in tables if table.autoincrement_column is not None})
