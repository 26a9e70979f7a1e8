"""The synchronous API: the names, arguments and errors of the asyncio API, without `await`.

Example:
    ```python
    from quorate.sync import Lock, connect

    client = connect("127.0.0.1:7001,127.0.0.1:7002")
    with Lock("invoice/42", on=client, ttl=10) as grant:
        client.put("invoice/42/paid", str(grant.token))
    ```

The asyncio implementation runs on one background thread in each process, and the classes here are thin wrappers around it. The `bridge`
package connects the two.
"""

# Errors, records and the primitives that need no event loop are the same objects in both APIs.
lazy from quorate import (
    AddLearner as AddLearner,
    BadRequest as BadRequest,
    Balancer as Balancer,
    BalancerPick as BalancerPick,
    BarrierBroken as BarrierBroken,
    BreakerOpen as BreakerOpen,
    Bulkhead as Bulkhead,
    BulkheadFull as BulkheadFull,
    Busy as Busy,
    Cancellable as Cancellable,
    ChangeRefused as ChangeRefused,
    CircuitBreaker as CircuitBreaker,
    CircuitBreakerCall as CircuitBreakerCall,
    CircuitBreakerStateChanged as CircuitBreakerStateChanged,
    Compacted as Compacted,
    CompactResult as CompactResult,
    ConcurrencyLimiter as ConcurrencyLimiter,
    Consistency as Consistency,
    Contender as Contender,
    Credentials as Credentials,
    DeadLetter as DeadLetter,
    DeleteResult as DeleteResult,
    Ejected as Ejected,
    Forbidden as Forbidden,
    ForcePrimary as ForcePrimary,
    FutureRevision as FutureRevision,
    GetResult as GetResult,
    GossipOptions as GossipOptions,
    GroupStatus as GroupStatus,
    Guard as Guard,
    HashRing as HashRing,
    Instance as Instance,
    JobLost as JobLost,
    Ketama as Ketama,
    KeyLocked as KeyLocked,
    KeyNotFound as KeyNotFound,
    KeyValue as KeyValue,
    Leadership as Leadership,
    LeadershipEnded as LeadershipEnded,
    LeadershipLost as LeadershipLost,
    LeadershipStarted as LeadershipStarted,
    LeaseExists as LeaseExists,
    LeaseInfo as LeaseInfo,
    LeaseList as LeaseList,
    LeaseNotFound as LeaseNotFound,
    LeaseRevoked as LeaseRevoked,
    LimitedRequest as LimitedRequest,
    LimiterDisconnected as LimiterDisconnected,
    LimiterReconnected as LimiterReconnected,
    LimitingEnded as LimitingEnded,
    LimitingStarted as LimitingStarted,
    LimitReached as LimitReached,
    LockLost as LockLost,
    LockRequest as LockRequest,
    Maglev as Maglev,
    ManualClock as ManualClock,
    ManualTimer as ManualTimer,
    Member as Member,
    MembershipChange as MembershipChange,
    MemberStatus as MemberStatus,
    MoveMember as MoveMember,
    NameTaken as NameTaken,
    NodeAlarm as NodeAlarm,
    NodeFact as NodeFact,
    NodeIdentity as NodeIdentity,
    NodeStatus as NodeStatus,
    NotLeader as NotLeader,
    Overloaded as Overloaded,
    PanicEnded as PanicEnded,
    Panicking as Panicking,
    Peer as Peer,
    PeerChanged as PeerChanged,
    PeerDied as PeerDied,
    PeerJoined as PeerJoined,
    PeerLeft as PeerLeft,
    PeerStatus as PeerStatus,
    PromoteLearner as PromoteLearner,
    PutResult as PutResult,
    QueueStats as QueueStats,
    QuorateError as QuorateError,
    RangeResult as RangeResult,
    Rate as Rate,
    RateLimitDecision as RateLimitDecision,
    RateLimited as RateLimited,
    Readmitted as Readmitted,
    Refused as Refused,
    RemoveMember as RemoveMember,
    Rendezvous as Rendezvous,
    RequestBlock as RequestBlock,
    RetireStorage as RetireStorage,
    Retry as Retry,
    RetryBudget as RetryBudget,
    SessionExpired as SessionExpired,
    SnapshotInfo as SnapshotInfo,
    Stats as Stats,
    Superseded as Superseded,
    SwapResult as SwapResult,
    Throttle as Throttle,
    Throttled as Throttled,
    Timing as Timing,
    TooLarge as TooLarge,
    TxnResult as TxnResult,
    Unavailable as Unavailable,
    Uncertain as Uncertain,
    UnsupportedPlatform as UnsupportedPlatform,
    WatchEvent as WatchEvent,
    jump_hash as jump_hash,
    retry as retry,
    txn as txn,
)
lazy from quorate.primitives.coordination.once import PeriodicRun as PeriodicRun, Skipped as Skipped
lazy from quorate.sql_tables import alembic_filter as alembic_filter
lazy from quorate.sync.backends import (
    Backend as Backend,
    InMemoryBackend as InMemoryBackend,
    LockHandle as LockHandle,
    RedisBackend as RedisBackend,
    ZooKeeperBackend as ZooKeeperBackend,
)
lazy from quorate.sync.bridge.wrappers import Event as Event
lazy from quorate.sync.client import (
    Client as Client,
    KeyValueTransaction as KeyValueTransaction,
    Lease as Lease,
    Subscription as Subscription,
    Watch as Watch,
    connect as connect,
    embedded as embedded,
)
lazy from quorate.sync.counting import Barrier as Barrier, Counter as Counter, Latch as Latch
lazy from quorate.sync.discovery import DnsServer as DnsServer, Registration as Registration, ServiceClient as ServiceClient
lazy from quorate.sync.elections import Candidacy as Candidacy, Election as Election, LeaderTerm as LeaderTerm
lazy from quorate.sync.gossip import Gossip as Gossip, GossipCounter as GossipCounter, GossipMap as GossipMap, GossipSet as GossipSet
lazy from quorate.sync.http.ratelimit import RateLimitMiddleware as RateLimitMiddleware, client_host as client_host
lazy from quorate.sync.limiters import DistributedRateLimiter as DistributedRateLimiter, RateLimiter as RateLimiter
lazy from quorate.sync.locks import (
    BaseLock as BaseLock,
    Grant as Grant,
    Lock as Lock,
    ReadWriteLock as ReadWriteLock,
    Semaphore as Semaphore,
    claim_token as claim_token,
)
lazy from quorate.sync.once import OncePerPeriod as OncePerPeriod
lazy from quorate.sync.queues import Job as Job, Queue as Queue
lazy from quorate.sync.sql.backend import SqlBackend as SqlBackend

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
