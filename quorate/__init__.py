"""Quorate: a cluster runtime for Python.

Example:
    ```python
    from quorate import connect

    async with connect("127.0.0.1:7001,127.0.0.1:7002") as client:
        await client.put("x", "1")
        item = await client.get("x")
    ```

Each name is imported on first use, because every part of Quorate imports this module, and the command line, a node and the simulator do
not need the dependencies of a client.
"""

import sys

lazy from quorate.clock import Cancellable as Cancellable, ManualClock as ManualClock, ManualTimer as ManualTimer, Timing as Timing
lazy from quorate.cluster.client import (
    AwaitableClient as AwaitableClient,
    Client as Client,
    KeyValueTransaction as KeyValueTransaction,
    Lease as Lease,
    LeaseRequest as LeaseRequest,
    Subscription as Subscription,
    Watch as Watch,
    connect as connect,
    txn as txn,
)
lazy from quorate.cluster.client.status import (
    GroupStatus as GroupStatus,
    MemberStatus as MemberStatus,
    NodeAlarm as NodeAlarm,
    NodeFact as NodeFact,
    NodeIdentity as NodeIdentity,
    NodeStatus as NodeStatus,
    PeerStatus as PeerStatus,
    SnapshotInfo as SnapshotInfo,
)
lazy from quorate.cluster.embedded import embedded as embedded
lazy from quorate.cluster.kv_api.results import (
    CompactResult as CompactResult,
    DeleteResult as DeleteResult,
    FutureRevision as FutureRevision,
    GetResult as GetResult,
    KeyLocked as KeyLocked,
    KeyNotFound as KeyNotFound,
    KeyValue as KeyValue,
    LeaseExists as LeaseExists,
    LeaseInfo as LeaseInfo,
    LeaseList as LeaseList,
    LeaseRevoked as LeaseRevoked,
    LimitReached as LimitReached,
    PutResult as PutResult,
    RangeResult as RangeResult,
    Stats as Stats,
    SwapResult as SwapResult,
    TxnResult as TxnResult,
    WatchEvent as WatchEvent,
)
lazy from quorate.cluster.replicated_log import Consistency as Consistency, Leadership as Leadership, ReplicatedLog as ReplicatedLog
lazy from quorate.cluster.security.tls.credentials import Credentials as Credentials
lazy from quorate.errors import (
    BadRequest as BadRequest,
    ChangeRefused as ChangeRefused,
    Compacted as Compacted,
    Forbidden as Forbidden,
    LeaseNotFound as LeaseNotFound,
    NotLeader as NotLeader,
    Overloaded as Overloaded,
    QuorateError as QuorateError,
    Refused as Refused,
    SessionExpired as SessionExpired,
    Superseded as Superseded,
    TooLarge as TooLarge,
    Unavailable as Unavailable,
    Uncertain as Uncertain,
    UnsupportedPlatform as UnsupportedPlatform,
)
lazy from quorate.primitives.backends.interface import (
    Backend as Backend,
    Contender as Contender,
    LockHandle as LockHandle,
    LockRequest as LockRequest,
)
lazy from quorate.primitives.backends.memory import InMemoryBackend as InMemoryBackend
lazy from quorate.primitives.backends.redis.backend import RedisBackend as RedisBackend
lazy from quorate.primitives.backends.sql.backend import SqlBackend as SqlBackend
lazy from quorate.primitives.backends.zookeeper.backend import ZooKeeperBackend as ZooKeeperBackend
lazy from quorate.primitives.balancing.balancer import (
    Balancer as Balancer,
    BalancerPick as BalancerPick,
    Ejected as Ejected,
    PanicEnded as PanicEnded,
    Panicking as Panicking,
    Readmitted as Readmitted,
)
lazy from quorate.primitives.balancing.instances import Instance as Instance
lazy from quorate.primitives.coordination.barrier import Barrier as Barrier
lazy from quorate.primitives.coordination.counting import Counter as Counter, Latch as Latch
lazy from quorate.primitives.coordination.election import (
    Candidacy as Candidacy,
    Election as Election,
    LeadershipEnded as LeadershipEnded,
    LeadershipStarted as LeadershipStarted,
    LeaderTerm as LeaderTerm,
)
lazy from quorate.primitives.coordination.fencing import claim_token as claim_token
lazy from quorate.primitives.coordination.locks import (
    BaseLock as BaseLock,
    Grant as Grant,
    Lock as Lock,
    ReadWriteLock as ReadWriteLock,
    Semaphore as Semaphore,
)
lazy from quorate.primitives.coordination.once import OncePerPeriod as OncePerPeriod, PeriodicRun as PeriodicRun, Skipped as Skipped
lazy from quorate.primitives.coordination.queue import DeadLetter as DeadLetter, Job as Job, Queue as Queue, QueueStats as QueueStats
lazy from quorate.primitives.discovery.dns.server import DnsServer as DnsServer
lazy from quorate.primitives.discovery.registration import Registration as Registration
lazy from quorate.primitives.discovery.service import ServiceClient as ServiceClient
lazy from quorate.primitives.errors import (
    BarrierBroken as BarrierBroken,
    BreakerOpen as BreakerOpen,
    BulkheadFull as BulkheadFull,
    Busy as Busy,
    JobLost as JobLost,
    LeadershipLost as LeadershipLost,
    LockLost as LockLost,
    RateLimited as RateLimited,
    Throttled as Throttled,
)
lazy from quorate.primitives.gossip.collections import GossipCounter as GossipCounter, GossipMap as GossipMap, GossipSet as GossipSet
lazy from quorate.primitives.gossip.gossip import Gossip as Gossip
lazy from quorate.primitives.hashing.maglev import Maglev as Maglev
lazy from quorate.primitives.hashing.rendezvous import Rendezvous as Rendezvous, jump_hash as jump_hash
lazy from quorate.primitives.hashing.ring import HashRing as HashRing, Ketama as Ketama
lazy from quorate.primitives.ratelimit.asgi import RateLimitMiddleware as RateLimitMiddleware, client_host as client_host
lazy from quorate.primitives.ratelimit.limiter import (
    LimitingEnded as LimitingEnded,
    LimitingStarted as LimitingStarted,
    RateLimitDecision as RateLimitDecision,
    RateLimiter as RateLimiter,
)
lazy from quorate.primitives.ratelimit.rate import Rate as Rate
lazy from quorate.primitives.ratelimit.shared import (
    DistributedRateLimiter as DistributedRateLimiter,
    LimiterDisconnected as LimiterDisconnected,
    LimiterReconnected as LimiterReconnected,
)
lazy from quorate.primitives.resilience.breaker import (
    CircuitBreaker as CircuitBreaker,
    CircuitBreakerCall as CircuitBreakerCall,
    CircuitBreakerStateChanged as CircuitBreakerStateChanged,
)
lazy from quorate.primitives.resilience.bulkhead import Bulkhead as Bulkhead
lazy from quorate.primitives.resilience.concurrency import (
    ConcurrencyLimiter as ConcurrencyLimiter,
    LimitedRequest as LimitedRequest,
    RequestBlock as RequestBlock,
)
lazy from quorate.primitives.resilience.guard import Guard as Guard
lazy from quorate.primitives.resilience.retrying import Retry as Retry, RetryBudget as RetryBudget, retry as retry
lazy from quorate.primitives.resilience.throttle import Throttle as Throttle
lazy from quorate.protocols.core import (
    AddLearner as AddLearner,
    ForcePrimary as ForcePrimary,
    Member as Member,
    MembershipChange as MembershipChange,
    MoveMember as MoveMember,
    PromoteLearner as PromoteLearner,
    RemoveMember as RemoveMember,
    RetireStorage as RetireStorage,
)
lazy from quorate.protocols.gossip import (
    GossipOptions as GossipOptions,
    NameTaken as NameTaken,
    Peer as Peer,
    PeerChanged as PeerChanged,
    PeerDied as PeerDied,
    PeerJoined as PeerJoined,
    PeerLeft as PeerLeft,
)
lazy from quorate.sql_tables import alembic_filter as alembic_filter

# Unlocked counters and shared msgpack packers rely on the GIL.
if "free-threading" in sys.version and getattr(sys.flags, "gil", None) != 1:
    raise ImportError("Quorate does not support free-threaded Python; use a standard build, or enable the GIL with PYTHON_GIL=1")
del sys

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
