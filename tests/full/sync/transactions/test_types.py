"""Type checkers see the session class, the arguments of actions and the other signatures of synchronous transactions."""

from pathlib import Path

from tests.support.type_checks import check_marked_errors

PROGRAM = """
from typing import assert_type

from sqlalchemy import Engine, create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from quorate import KeyValue
from quorate.sync.transactions import Coordinator, Database, Outcome, OutboxMessage, Publisher, RabbitMQ, Transaction


class Audited(Session): ...


class Webhook(Publisher):
    def publish(self, topic: str, message: OutboxMessage) -> None: ...


coordinator, engine = Coordinator(service="shop"), create_engine("sqlite:///shop.db")
bank: Database = coordinator.database("bank", engine, mode="xa")
shop = coordinator.database("shop", sessionmaker(engine, class_=Audited), mode="local")
assert_type(coordinator.database("other", "sqlite:///other.db", mode="at", sessionmaker=Audited), Database[Audited])
outbox, keys = shop.outbox(Webhook()), coordinator.keys()
bank.outbox(RabbitMQ("amqp://127.0.0.1/"))


@coordinator.action
def book(seat: str, *, window: bool = False) -> int:
    return len(seat)


@shop.action
def reserve(session: Audited, pieces: int) -> str:
    return str(pieces)


@reserve.cancel
def release(session: Session, pieces: int) -> None: ...


with coordinator.begin() as tx, bank.session() as session, shop.session() as audited:
    assert_type(tx, Transaction)
    assert_type(tx.outcome, Outcome)
    assert_type(session, Session)
    assert_type(audited, Audited)
    assert_type(bank.engine, Engine)
    assert_type(book("12A", window=True), int)
    assert_type(reserve(3), str)
    assert_type(keys.get("key"), KeyValue | None)
    assert_type(outbox.send(scoped_session(sessionmaker(engine)), "orders", 1), str)
    assert_type(next(coordinator.messages("orders", group="billing")).attempt, int)

    book(12)  # arg-type
    book("12A", aisle=True)  # call-arg
    reserve("three")  # arg-type
    reserve()  # call-arg
    keys.get(1)  # arg-type
    outbox.send(AsyncSession(), "orders", 1)  # arg-type
    bank.action(chr)  # arg-type
    coordinator.begin(phases=4)  # arg-type
"""


def test_mypy_reports_exactly_the_wrong_arguments(tmp_path: Path) -> None:
    check_marked_errors(PROGRAM, tmp_path)
