"""The corpus's uses of SQLAlchemy's ORM and Core. Each counts as one statement, and is refused if anything that it sends is refused."""

from collections.abc import Callable
from contextlib import suppress
from datetime import date
from decimal import Decimal
from functools import wraps
from uuid import UUID

from sqlalchemy import bindparam, case, delete, exists, func, insert, literal, select, tuple_, update
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, joinedload, selectinload, with_polymorphic

from tests.support.transactions.at.differential.cases import MYSQL_FAMILY, Step
from tests.support.transactions.at.differential.corpus.models import (
    TOKEN,
    Account,
    Category,
    DailySales,
    Employee,
    Engineer,
    Line,
    Order,
    Product,
    Profile,
    Role,
    Setting,
    Status,
    Tag,
    Token,
    User,
    events,
    product_tags,
)

Use = Callable[[Session], object]
_USES: list[tuple[Use, tuple[str, ...]]] = []


def on(*kinds: str) -> Callable[[Use], None]:
    """Adds a function to the corpus of the given databases."""
    return lambda function: _USES.append((function, kinds))


everywhere = on("sqlite", "postgresql", *MYSQL_FAMILY)
on_servers = on("postgresql", *MYSQL_FAMILY)


def uses(kind: str) -> list[Use]:
    return [function for function, kinds in _USES if kind in kinds]


def steps(kind: str) -> list[Step]:
    def as_step(function: Use) -> Step:
        @wraps(function)
        async def run(session: AsyncSession) -> object:
            return await session.run_sync(function)

        return Step(run)

    return [as_step(function) for function in uses(kind)]


def _flushed(session: Session, *objects: object) -> list[object]:
    session.add_all(objects)
    session.flush()
    return [each.id for each in objects]


def _upsert(session: Session, model: type, rows: list[dict], conflict: str, changes: Callable[[object], dict]) -> object:
    """Returns the dialect's upsert. `changes` receives the proposed row."""
    dialect = session.get_bind().dialect.name
    if dialect in MYSQL_FAMILY:
        statement = mysql.insert(model).values(rows)
        return statement.on_duplicate_key_update(changes(statement.inserted))
    statement = {"postgresql": postgresql, "sqlite": sqlite}[dialect].insert(model).values(rows)
    return statement.on_conflict_do_update(index_elements=[conflict], set_=changes(statement.excluded))


@everywhere
def add_one_object(session):
    return _flushed(session, User(email="dan@example.org", settings={"a": [1, None]}))


@everywhere
def add_several_objects(session):
    return _flushed(session, *(Tag(name=f"tag {number}") for number in range(5)))


@everywhere
def add_with_an_explicit_key(session):
    return _flushed(session, Tag(id=40, name="forty"))


@everywhere
def add_with_a_uuid_key(session):
    return _flushed(session, Token(id=UUID(int=2**100), user_id=1), Token(id=UUID(int=2**101), user_id=2))


@everywhere
def add_with_date_keys(session):
    session.add_all([DailySales(day=date(2024, 1, day)) for day in (2, 3)])


@everywhere
def add_and_refresh(session):
    product = Product(sku="pot", price=Decimal("12.30"))
    _flushed(session, product)
    session.refresh(product)
    return product.stock, product.price


@everywhere
def add_a_parent_with_children(session):
    lines = [Line(number=number, product_id=number, quantity=1, cents=100) for number in (1, 2)]
    return _flushed(session, Order(user_id=2, lines=lines))


@everywhere
def add_a_graph_of_three_levels(session):
    order = Order(lines=[Line(number=1, product_id=1, quantity=3, cents=5)])
    return _flushed(session, User(email="eve@example.org", profile=Profile(avatar=b"\x00\xff"), orders=[order]))


@everywhere
def add_a_tree(session):
    return _flushed(session, Category(name="Garden", children=[Category(name="Tools", children=[Category(name="Saws")])]))


@everywhere
def add_then_change_then_delete(session):
    tag = Tag(name="draft")
    _flushed(session, tag)
    tag.name = "final"
    session.flush()
    session.delete(tag)


@everywhere
def change_an_attribute(session):
    session.get(User, 1).name = "Anna"


@everywhere
def change_a_unique_attribute(session):
    session.get(User, 2).email = "robert@example.org"


@everywhere
def change_json(session):
    session.get(User, 1).settings = {"theme": "light", "size": 1.5}


@everywhere
def change_an_enum(session):
    session.get(Order, 1).status = Status.PAID


@everywhere
def change_binary_data(session):
    session.get(Profile, 1).avatar = bytes(range(256))


@everywhere
def change_by_a_uuid_key(session):
    session.get(Token, TOKEN).is_revoked = True


@everywhere
def change_by_a_composite_key(session):
    session.get(Line, (1, 2)).quantity = 9


@everywhere
def change_by_an_expression(session):
    session.get(Product, 1).stock = Product.stock - 1


@everywhere
def change_several_objects(session):
    for product in session.scalars(select(Product)).all():
        product.price += 1


@everywhere
def change_a_reference(session):
    session.get(Product, 3).category = session.get(Category, 1)


@everywhere
def move_a_child_to_another_parent(session):
    session.get(Order, 3).user = session.get(User, 1)


@everywhere
def append_a_child(session):
    order = session.get(Order, 1)
    order.lines.append(Line(number=3, product_id=3, quantity=1, cents=3000))


@everywhere
def remove_an_orphan(session):
    order = session.get(Order, 1)
    order.lines.pop()


@everywhere
def replace_the_children(session):
    session.get(Order, 1).lines = [Line(number=7, product_id=3, quantity=1, cents=1)]


@everywhere
def delete_an_object(session):
    session.delete(session.get(Setting, "currency"))


@everywhere
def delete_with_a_cascade_in_the_orm(session):
    session.delete(session.get(User, 2))


@everywhere
def delete_with_a_cascade_in_the_database(session):
    session.delete(session.get(Order, 1))


@everywhere
def delete_a_tree(session):
    session.delete(session.get(Category, 1))


@everywhere
def delete_with_links(session):
    session.delete(session.get(Product, 3))


@everywhere
def link_many_to_many(session):
    product = session.get(Product, 2)
    product.tags.extend([session.get(Tag, 1), Tag(name="sharp")])


@everywhere
def unlink_many_to_many(session):
    product = session.get(Product, 1)
    product.tags.clear()


@everywhere
def link_in_a_table_with_only_a_unique_key(session):
    user = session.get(User, 2)
    user.wished.append(session.get(Product, 1))


@everywhere
def unlink_in_a_table_with_only_a_unique_key(session):
    user = session.get(User, 1)
    user.wished.clear()


@everywhere
def link_in_a_table_without_a_key(session):
    user = session.get(User, 2)
    user.roles.append(session.get(Role, 2))


@everywhere
def unlink_in_a_table_without_a_key(session):
    user = session.get(User, 1)
    user.roles.remove(session.get(Role, 1))


@everywhere
def merge_an_existing_object(session):
    session.merge(Setting(key="currency", value="USD"))


@everywhere
def merge_a_new_object(session):
    session.merge(Setting(key="language", value="en"))


@everywhere
def transfer_with_version_counters(session):
    source, target = session.get(Account, 1), session.get(Account, 2)
    source.balance -= 30
    target.balance += 30


@everywhere
def delete_with_a_version_counter(session):
    session.delete(session.get(Account, 2))


@everywhere
def add_with_joined_inheritance(session):
    return _flushed(session, Engineer(name="Ida", language="Python"), Employee(name="Joe"))


@everywhere
def change_with_joined_inheritance(session):
    engineer = session.get(Engineer, 2)
    engineer.name, engineer.language = "Maxine", "Rust"


@everywhere
def delete_with_joined_inheritance(session):
    session.delete(session.get(Engineer, 2))


@everywhere
def get_or_create_in_a_savepoint(session):
    with suppress(IntegrityError), session.begin_nested():
        session.add(Tag(name="sale"))
    product = session.get(Product, 2)
    product.tags.append(session.scalars(select(Tag).filter_by(name="sale")).one())


@everywhere
def import_rows_in_a_savepoint_each(session):
    for name in "red", "new", "blue":
        with suppress(IntegrityError), session.begin_nested():
            session.add(Tag(name=name))


@everywhere
def bulk_insert(session):
    session.execute(insert(Product), [{"sku": f"sku{number}", "price": number} for number in range(20)])


@on("sqlite", "postgresql", "mariadb")
def bulk_insert_returning_objects(session):
    statement = insert(Tag).returning(Tag, sort_by_parameter_order=True)
    return [(tag.id, tag.name) for tag in session.scalars(statement, [{"name": "a"}, {"name": "b"}])]


@everywhere
def bulk_save_objects(session):
    session.bulk_save_objects([Tag(name="a"), Tag(name="b")])


@everywhere
def bulk_update_by_key(session):
    session.execute(update(Product), [{"id": 1, "stock": 3}, {"id": 2, "stock": 4}])


@everywhere
def update_by_a_condition(session):
    return session.execute(update(Order).where(Order.status == Status.NEW).values(status=Status.SHIPPED)).rowcount


@everywhere
def update_if_in_stock(session):
    return session.execute(update(Product).where(Product.id == 2, Product.stock >= 2).values(stock=Product.stock - 2)).rowcount


@everywhere
def update_and_fetch_the_keys(session):
    return session.query(User).filter(User.name.is_(None)).update({"name": "unknown"}, synchronize_session="fetch")


@everywhere
def update_with_case(session):
    return session.execute(update(Product).values(stock=case({"pan": 1, "lamp": 2}, value=Product.sku, else_=Product.stock))).rowcount


@everywhere
def update_with_a_correlated_subquery(session):
    sold = select(func.coalesce(func.sum(Line.quantity), 0)).where(Line.product_id == Product.id).scalar_subquery()
    return session.execute(update(Product).values(stock=Product.stock - sold)).rowcount


@everywhere
def update_from_another_table(session):
    statement = update(Order).where(Order.user_id == User.id, User.email == "ann@example.org").values(status=Status.SHIPPED)
    return session.execute(statement, execution_options={"synchronize_session": False}).rowcount


@on("sqlite", "postgresql")
def update_returning(session):
    return session.execute(update(Account).where(Account.id == 1).values(balance=Account.balance - 5).returning(Account.balance)).all()


@everywhere
def update_with_executemany(session):
    statement = update(Product.__table__).where(Product.sku == bindparam("wanted")).values(stock=bindparam("count"))
    session.connection().execute(statement, [{"wanted": "pan", "count": 1}, {"wanted": "lamp", "count": 2}])


@everywhere
def delete_by_a_condition(session):
    return session.query(Order).filter(Order.status == Status.NEW).delete()


@everywhere
def delete_by_a_list_of_composite_keys(session):
    return session.execute(delete(Line).where(tuple_(Line.order_id, Line.number).in_([(1, 1), (3, 1)]))).rowcount


@everywhere
def delete_by_an_empty_list(session):
    return session.execute(delete(Tag).where(Tag.id.in_([]))).rowcount


@everywhere
def delete_where_not_exists(session):
    return session.execute(delete(User).where(~exists().where(Order.user_id == User.id))).rowcount


@on_servers
def delete_using_another_table(session):
    return session.execute(delete(Line.__table__).where(Line.order_id == Order.id, Order.user_id == 1)).rowcount


@on("sqlite", "postgresql", "mariadb")
def delete_returning(session):
    return sorted(session.scalars(delete(product_tags).where(product_tags.c.tag_id == 3).returning(product_tags.c.product_id)))


@everywhere
def insert_and_read_the_key(session):
    return tuple(session.execute(insert(Tag.__table__).values(name="core")).inserted_primary_key)


@everywhere
def insert_several_values(session):
    return session.execute(insert(Setting).values([{"key": "a", "value": "1"}, {"key": "b", "value": "2"}])).rowcount


@everywhere
def insert_from_a_select(session):
    session.execute(insert(product_tags).from_select(["product_id", "tag_id"], select(Product.id, literal(2)).where(Product.stock > 0)))


@everywhere
def insert_into_a_log_without_a_key(session):
    session.execute(insert(events), [{"name": "login", "payload": {"user": 1}}, {"name": "login", "payload": {"user": 1}}])


@everywhere
def upsert_by_the_key(session):
    session.execute(_upsert(session, Setting, [{"key": "currency", "value": "CHF"}], "key", lambda new: {"value": new.value}))


@everywhere
def upsert_a_counter(session):
    rows = [{"day": date(2024, 1, day), "sold": 2} for day in (1, 2)]
    session.execute(_upsert(session, DailySales, rows, "day", lambda new: {"sold": DailySales.sold + new.sold}))


@everywhere
def upsert_by_a_unique_column(session):
    rows = [{"sku": "pan", "price": 21}, {"sku": "wok", "price": 35}]
    session.execute(_upsert(session, Product, rows, "sku", lambda new: {"price": new.price}))


@on_servers
def lock_by_key_and_change(session):
    session.get(Account, 1, with_for_update=True).balance += 1


@on_servers
def lock_with_a_join(session):
    return [order.id for order in session.scalars(select(Order).join(Order.user).where(User.id == 1).order_by(Order.id).with_for_update())]


@on_servers
def lock_with_an_eager_load(session):
    statement = select(Order).options(joinedload(Order.lines)).where(Order.id == 1).with_for_update(of=Order)
    return len(session.scalars(statement).unique().one().lines)


@on_servers
def lock_with_joined_inheritance(session):
    return session.get(Engineer, 2, with_for_update=True).language


@on_servers
def take_a_job_with_skip_locked(session):
    statement = select(Order).filter_by(status=Status.NEW).order_by(Order.id).limit(1).with_for_update(skip_locked=True)
    session.scalars(statement).one().status = Status.PAID


@on_servers
def lock_for_reading(session):
    return session.scalar(select(Product.stock).filter_by(id=1).with_for_update(read=True))


@everywhere
def read_with_eager_loads(session):
    users = session.scalars(select(User).options(selectinload(User.orders).joinedload(Order.lines)).order_by(User.id))
    return [[len(order.lines) for order in user.orders] for user in users]


@everywhere
def read_a_page_and_a_count(session):
    query = session.query(Product.sku).filter(Product.sku.ilike("%A%")).order_by(Product.id)
    return query.count(), query.offset(1).limit(5).all()


@everywhere
def read_a_json_field(session):
    return session.scalars(select(User.id).where(User.settings["theme"].as_string() == "dark")).all()


@everywhere
def read_polymorphically(session):
    employee = with_polymorphic(Employee, "*")
    return [type(each).__name__ for each in session.scalars(select(employee).order_by(employee.id))]


@everywhere
def read_a_tree_recursively(session):
    tree = select(Category.id).where(Category.id == 1).cte(recursive=True)
    tree = tree.union_all(select(Category.id).where(Category.parent_id == tree.c.id))
    return sorted(session.scalars(select(tree.c.id)))
