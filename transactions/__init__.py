"""Distributed transactions whose coordinator is a replicated log.

    tx = Coordinator("127.0.0.1:7001")
    bank = tx.database("bank", "postgresql+asyncpg://...", mode="xa")

    async with tx, tx.begin(timeout=10):
        async with bank.session() as session:
            ...

How to choose among the kinds of transactions, and all about each: docs/transactions.md. The modules, in the order to read them:

    records, machine, outcomes              the log: what is in it, and the rules by which it decides
    log, coordinator                        a program that uses it
    participation, transaction, verdicts    what happens inside `begin`, up to the decision and after it
    resources, databases/, keys             what can prepare, commit and roll back
    row_locks, automatic/                   plain SQL that commits at once, and is undone
    functions, actions, database_actions    functions that are confirmed or compensated
    outbox/                                 messages that are published if a local transaction commits
    topics/                                 messages that consumers see if the transaction commits
    joining, http                           taking part in another process's transaction
    responses, request_session              ending the blocks of a request before its response
    driver, service, worker, participants   who finishes what others have left
    callbacks, http_api                     services and programs in any language
    unfinished, commands, page, doctor      what operators see and do
    commit_protocols                        two and three phases without a log, to compare
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorate.errors import Refused as Refused
    from quorate.transactions.actions.actions import branch_key as branch_key
    from quorate.transactions.api.coordinator_client import Coordinator as Coordinator
    from quorate.transactions.api.declared_database import Database as Database
    from quorate.transactions.client.http import Join as Join
    from quorate.transactions.client.joining import Joined as Joined
    from quorate.transactions.client.keys import Keys as Keys
    from quorate.transactions.client.transaction import Transaction as Transaction
    from quorate.transactions.errors import Closed as Closed
    from quorate.transactions.errors import InDoubt as InDoubt
    from quorate.transactions.errors import Mixed as Mixed
    from quorate.transactions.errors import NotJoined as NotJoined
    from quorate.transactions.errors import NoTransaction as NoTransaction
    from quorate.transactions.errors import Outcome as Outcome
    from quorate.transactions.errors import RolledBack as RolledBack
    from quorate.transactions.errors import RollingBack as RollingBack
    from quorate.transactions.outbox.jetstream import JetStream as JetStream
    from quorate.transactions.outbox.message import MessageRejected as MessageRejected
    from quorate.transactions.outbox.message import OutboxMessage as OutboxMessage
    from quorate.transactions.outbox.outbox import Outbox as Outbox
    from quorate.transactions.outbox.publisher import Publisher as Publisher
    from quorate.transactions.outbox.rabbitmq import RabbitMQ as RabbitMQ
    from quorate.transactions.outbox.redis_streams import RedisStreams as RedisStreams
    from quorate.transactions.topics.client.topics import Message as Message

_PLACES = {
    "quorate.errors": ("Refused",),
    "quorate.transactions.actions.actions": ("branch_key",),
    "quorate.transactions.api.coordinator_client": ("Coordinator",),
    "quorate.transactions.api.declared_database": ("Database",),
    "quorate.transactions.errors": ("Closed", "InDoubt", "Mixed", "NoTransaction", "NotJoined", "Outcome", "RolledBack", "RollingBack"),
    "quorate.transactions.client.http": ("Join",),
    "quorate.transactions.client.joining": ("Joined",),
    "quorate.transactions.client.keys": ("Keys",),
    "quorate.transactions.outbox.jetstream": ("JetStream",),
    "quorate.transactions.outbox.message": ("MessageRejected", "OutboxMessage"),
    "quorate.transactions.outbox.outbox": ("Outbox",),
    "quorate.transactions.outbox.publisher": ("Publisher",),
    "quorate.transactions.outbox.rabbitmq": ("RabbitMQ",),
    "quorate.transactions.outbox.redis_streams": ("RedisStreams",),
    "quorate.transactions.topics.client.topics": ("Message",),
    "quorate.transactions.client.transaction": ("Transaction",),
}
_PLACE = {name: place for place, names in _PLACES.items() for name in names}

__all__ = [  # imported when they are wanted: nodes and the command need little of this, and no database
    "Closed",
    "Coordinator",
    "Database",
    "InDoubt",
    "JetStream",
    "Join",
    "Joined",
    "Keys",
    "Message",
    "MessageRejected",
    "Mixed",
    "NoTransaction",
    "NotJoined",
    "Outbox",
    "OutboxMessage",
    "Outcome",
    "Publisher",
    "RabbitMQ",
    "RedisStreams",
    "Refused",
    "RolledBack",
    "RollingBack",
    "Transaction",
    "branch_key",
]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _PLACE:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(_PLACE[name]), name)
