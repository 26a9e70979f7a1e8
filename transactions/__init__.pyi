# The public names of `quorate.transactions`. Type checkers read this list, and so does __init__.py at run time.

from .actions.actions import branch_key as branch_key
from .actions.writes import allow_writes as allow_writes
from .client.write_rights import WriteOutsideAction as WriteOutsideAction
from .api.coordinator_client import Coordinator as Coordinator
from .api.declared_database import Database as Database
from .client.current import detached as detached
from .client.events import TransactionEvent as TransactionEvent
from .client.asgi import TransactionMiddleware as TransactionMiddleware
from .client.joining import JoinedTransaction as JoinedTransaction
from .client.keys import Keys as Keys
from .client.status import BranchStatus as BranchStatus, TransactionStatus as TransactionStatus
from .client.transaction import Transaction as Transaction
from .errors import (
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
from .outbox.jetstream import JetStream as JetStream
from .outbox.kafka import Kafka as Kafka
from .outbox.message import MessageRejected as MessageRejected, OutboxMessage as OutboxMessage
from .outbox.outbox import Outbox as Outbox
from .outbox.publisher import Publisher as Publisher
from .outbox.rabbitmq import RabbitMQ as RabbitMQ
from .outbox.redis_streams import RedisStreams as RedisStreams
from .sagas.api import Saga as Saga, SagaContext as SagaContext, SagaRun as SagaRun
from .sagas.status import SagaStatus as SagaStatus, SagaStepStatus as SagaStepStatus
from quorate.sql_tables import alembic_filter as alembic_filter
from .topics.client.topics import TopicMessage as TopicMessage

# Type checkers learn the old names from these lines. They mirror quorate/_renamed.py, which defines the names at run time.
Join = TransactionMiddleware
Joined = JoinedTransaction
Message = TopicMessage
