# The public names of `quorate.sync.transactions`. Type checkers read this list, and so does __init__.py at run time.

from quorate.sync.transactions.coordinator import Coordinator as Coordinator
from quorate.sync.transactions.database import Database as Database
from quorate.sync.transactions.keys import Keys as Keys
from quorate.sync.transactions.messages import TopicMessage as TopicMessage
from quorate.sync.transactions.outbox import Outbox as Outbox, Publisher as Publisher
from quorate.sync.transactions.sagas import Saga as Saga, SagaContext as SagaContext, SagaRun as SagaRun
from quorate.sync.transactions.transaction import JoinedTransaction as JoinedTransaction, Transaction as Transaction, detached as detached
from quorate.sync.transactions.wsgi import TransactionMiddleware as TransactionMiddleware

# Errors, records and the built-in publishers are the same objects in both APIs.
from quorate.transactions import (
    BranchStatus as BranchStatus,
    TransactionStatus as TransactionStatus,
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
    RolledBack as RolledBack,
    RollingBack as RollingBack,
    SagaStatus as SagaStatus,
    SagaStepStatus as SagaStepStatus,
    TransactionEvent as TransactionEvent,
    StepFailed as StepFailed,
    UnknownRun as UnknownRun,
    WriteOutsideAction as WriteOutsideAction,
    alembic_filter as alembic_filter,
    allow_writes as allow_writes,
    branch_key as branch_key,
)
