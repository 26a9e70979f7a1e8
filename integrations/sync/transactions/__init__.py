"""Distributed transactions without `await`: the names, arguments and errors of `quorate.transactions`.

```python
coordinator = Coordinator("127.0.0.1:7001", service="orders")
bank = coordinator.database("bank", "postgresql://...", mode="xa")

with coordinator.begin(timeout=10), bank.session() as session:
    ...
```

Every class here wraps its asyncio counterpart, so synchronous and asyncio processes can share a transaction and finish each other's
branches. docs/guides/transactions/sync.md is the guide.
"""

lazy from quorate.sync.transactions.coordinator import Coordinator as Coordinator
lazy from quorate.sync.transactions.database import Database as Database
lazy from quorate.sync.transactions.keys import Keys as Keys
lazy from quorate.sync.transactions.messages import TopicMessage as TopicMessage
lazy from quorate.sync.transactions.outbox import Outbox as Outbox, Publisher as Publisher
lazy from quorate.sync.transactions.sagas import Saga as Saga, SagaContext as SagaContext, SagaRun as SagaRun
lazy from quorate.sync.transactions.transaction import (
    JoinedTransaction as JoinedTransaction,
    Transaction as Transaction,
    detached as detached,
)
lazy from quorate.sync.transactions.wsgi import TransactionMiddleware as TransactionMiddleware

# Errors, records and the built-in publishers are the same objects in both APIs.
lazy from quorate.transactions import (
    BranchStatus as BranchStatus,
    Closed as Closed,
    DuplicateTransaction as DuplicateTransaction,
    InDoubt as InDoubt,
    JetStream as JetStream,
    Kafka as Kafka,
    MessageRejected as MessageRejected,
    Mixed as Mixed,
    NotJoined as NotJoined,
    NoTransaction as NoTransaction,
    OutboxMessage as OutboxMessage,
    Outcome as Outcome,
    RabbitMQ as RabbitMQ,
    RedisStreams as RedisStreams,
    Refused as Refused,
    RemoteSaga as RemoteSaga,
    RolledBack as RolledBack,
    RollingBack as RollingBack,
    SagaCall as SagaCall,
    SagaStatus as SagaStatus,
    SagaStepStatus as SagaStepStatus,
    StepFailed as StepFailed,
    TransactionEvent as TransactionEvent,
    TransactionStatus as TransactionStatus,
    UnknownRun as UnknownRun,
    WriteOutsideAction as WriteOutsideAction,
    alembic_filter as alembic_filter,
    allow_writes as allow_writes,
    branch_key as branch_key,
)

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
