"""Distributed transactions with a coordinator that is backed by a replicated log.

```python
coordinator = Coordinator("127.0.0.1:7001", service="orders")
bank = coordinator.database("bank", "postgresql+asyncpg://...", mode="xa")
async with coordinator, coordinator.begin(timeout=10):
    async with bank.session() as session:
        ...
```

docs/guides/transactions/overview.md describes the transaction modes and how to choose between them.

The `coordinator` and `topics/broker` packages run in the nodes. The other packages run in the application, and both sides share the
top-level modules. The public names are listed in __init__.pyi. They are imported on first use, so that a node does not load any database
driver.
"""

lazy from quorate.sql_tables import alembic_filter as alembic_filter
lazy from quorate.transactions.actions.actions import branch_key as branch_key
lazy from quorate.transactions.actions.writes import allow_writes as allow_writes
lazy from quorate.transactions.api.coordinator_client import Coordinator as Coordinator
lazy from quorate.transactions.api.declared_database import Database as Database
lazy from quorate.transactions.client.asgi import TransactionMiddleware as TransactionMiddleware
lazy from quorate.transactions.client.current import detached as detached
lazy from quorate.transactions.client.events import TransactionEvent as TransactionEvent
lazy from quorate.transactions.client.joining import JoinedTransaction as JoinedTransaction
lazy from quorate.transactions.client.keys import Keys as Keys
lazy from quorate.transactions.client.status import BranchStatus as BranchStatus, TransactionStatus as TransactionStatus
lazy from quorate.transactions.client.transaction import Transaction as Transaction
lazy from quorate.transactions.client.write_rights import WriteOutsideAction as WriteOutsideAction
lazy from quorate.transactions.errors import (
    Closed as Closed,
    DuplicateTransaction as DuplicateTransaction,
    InDoubt as InDoubt,
    Mixed as Mixed,
    NotJoined as NotJoined,
    NoTransaction as NoTransaction,
    Outcome as Outcome,
    Refused as Refused,
    RolledBack as RolledBack,
    RollingBack as RollingBack,
    StepFailed as StepFailed,
    UnknownRun as UnknownRun,
)
lazy from quorate.transactions.outbox.jetstream import JetStream as JetStream
lazy from quorate.transactions.outbox.kafka import Kafka as Kafka
lazy from quorate.transactions.outbox.message import MessageRejected as MessageRejected, OutboxMessage as OutboxMessage
lazy from quorate.transactions.outbox.outbox import Outbox as Outbox
lazy from quorate.transactions.outbox.publisher import Publisher as Publisher
lazy from quorate.transactions.outbox.rabbitmq import RabbitMQ as RabbitMQ
lazy from quorate.transactions.outbox.redis_streams import RedisStreams as RedisStreams
lazy from quorate.transactions.sagas.api import Saga as Saga, SagaContext as SagaContext, SagaRun as SagaRun
lazy from quorate.transactions.sagas.status import SagaStatus as SagaStatus, SagaStepStatus as SagaStepStatus
lazy from quorate.transactions.topics.client.topics import TopicMessage as TopicMessage

globals()["__all__"] = [name for name in dir() if not name.startswith("_")]  # Type checkers read the imports instead.
