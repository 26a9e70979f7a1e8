# The public names of `quorate`. Type checkers read this list, and so does __init__.py at run time.

from .clock import Cancellable as Cancellable, ManualClock as ManualClock, ManualTimer as ManualTimer, Timing as Timing
from .cluster.client import (
    Client as Client,
    AwaitableClient as AwaitableClient,
    Lease as Lease,
    LeaseRequest as LeaseRequest,
    Subscription as Subscription,
    KeyValueTransaction as KeyValueTransaction,
    Watch as Watch,
    connect as connect,
    txn as txn,
)
from .cluster.client.status import (
    GroupStatus as GroupStatus,
    MemberStatus as MemberStatus,
    NodeAlarm as NodeAlarm,
    PeerStatus as PeerStatus,
    NodeFact as NodeFact,
    NodeIdentity as NodeIdentity,
    NodeStatus as NodeStatus,
    SnapshotInfo as SnapshotInfo,
)
from .sql_tables import alembic_filter as alembic_filter
from .cluster.embedded import embedded as embedded
from .cluster.kv_api.results import (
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
from .cluster.replicated_log import Consistency as Consistency, Leadership as Leadership, ReplicatedLog as ReplicatedLog
from .cluster.security.tls.credentials import Credentials as Credentials
from .errors import (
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
from .primitives.backends.interface import Contender as Contender, LockHandle as LockHandle, Backend as Backend, LockRequest as LockRequest
from .primitives.backends.memory import InMemoryBackend as InMemoryBackend
from .primitives.backends.redis.backend import RedisBackend as RedisBackend
from .primitives.backends.sql.backend import SqlBackend as SqlBackend
from .primitives.backends.zookeeper.backend import ZooKeeperBackend as ZooKeeperBackend
from .primitives.balancing.balancer import (
    Balancer as Balancer,
    Ejected as Ejected,
    PanicEnded as PanicEnded,
    Panicking as Panicking,
    BalancerPick as BalancerPick,
    Readmitted as Readmitted,
)
from .primitives.balancing.instances import Instance as Instance
from .primitives.coordination.barrier import Barrier as Barrier
from .primitives.coordination.counting import Counter as Counter, Latch as Latch
from .primitives.coordination.once import OncePerPeriod as OncePerPeriod, PeriodicRun as PeriodicRun, Skipped as Skipped
from .primitives.coordination.election import (
    Candidacy as Candidacy,
    Election as Election,
    LeadershipEnded as LeadershipEnded,
    LeadershipStarted as LeadershipStarted,
    LeaderTerm as LeaderTerm,
)
from .primitives.coordination.fencing import claim_token as claim_token
from .primitives.coordination.locks import (
    BaseLock as BaseLock,
    Grant as Grant,
    Lock as Lock,
    ReadWriteLock as ReadWriteLock,
    Semaphore as Semaphore,
)
from .primitives.coordination.queue import DeadLetter as DeadLetter, Job as Job, Queue as Queue, QueueStats as QueueStats
from .primitives.discovery.dns.server import DnsServer as DnsServer
from .primitives.discovery.registration import Registration as Registration
from .primitives.discovery.service import ServiceClient as ServiceClient
from .primitives.errors import (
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
from .primitives.gossip.collections import GossipCounter as GossipCounter, GossipMap as GossipMap, GossipSet as GossipSet
from .primitives.gossip.gossip import Gossip as Gossip
from .primitives.hashing.maglev import Maglev as Maglev
from .primitives.hashing.rendezvous import Rendezvous as Rendezvous, jump_hash as jump_hash
from .primitives.hashing.ring import Ketama as Ketama, HashRing as HashRing
from .primitives.ratelimit.asgi import RateLimitMiddleware as RateLimitMiddleware, client_host as client_host
from .primitives.resilience.concurrency import (
    ConcurrencyLimiter as ConcurrencyLimiter,
    LimitedRequest as LimitedRequest,
    RequestBlock as RequestBlock,
)
from .primitives.ratelimit.limiter import (
    RateLimitDecision as RateLimitDecision,
    RateLimiter as RateLimiter,
    LimitingEnded as LimitingEnded,
    LimitingStarted as LimitingStarted,
)
from .primitives.ratelimit.rate import Rate as Rate
from .primitives.ratelimit.shared import (
    LimiterDisconnected as LimiterDisconnected,
    LimiterReconnected as LimiterReconnected,
    DistributedRateLimiter as DistributedRateLimiter,
)
from .primitives.resilience.breaker import (
    CircuitBreaker as CircuitBreaker,
    CircuitBreakerStateChanged as CircuitBreakerStateChanged,
    CircuitBreakerCall as CircuitBreakerCall,
)
from .primitives.resilience.bulkhead import Bulkhead as Bulkhead
from .primitives.resilience.guard import Guard as Guard
from .primitives.resilience.retrying import Retry as Retry, RetryBudget as RetryBudget, retry as retry
from .primitives.resilience.throttle import Throttle as Throttle
from .protocols.core import (
    AddLearner as AddLearner,
    MembershipChange as MembershipChange,
    Member as Member,
    MoveMember as MoveMember,
    PromoteLearner as PromoteLearner,
    ForcePrimary as ForcePrimary,
    RemoveMember as RemoveMember,
    RetireStorage as RetireStorage,
)
from .protocols.gossip import (
    PeerChanged as PeerChanged,
    PeerDied as PeerDied,
    GossipOptions as GossipOptions,
    PeerJoined as PeerJoined,
    PeerLeft as PeerLeft,
    NameTaken as NameTaken,
    Peer as Peer,
)

# Type checkers learn the old names from these lines. They mirror quorate/_renamed.py, which defines the names at run time.
Admission = BaseLock
Breaker = CircuitBreaker
BreakerChanged = CircuitBreakerStateChanged
Call = CircuitBreakerCall
Change = MembershipChange
Changed = PeerChanged
Connecting = AwaitableClient
Decision = RateLimitDecision
Died = PeerDied
Here = InMemoryBackend
Hold = LockHandle
Joined = PeerJoined
Left = PeerLeft
Limiter = RateLimiter
LimiterCutOff = LimiterDisconnected
Move = MoveMember
Pick = BalancerPick
Place = Backend
Promote = PromoteLearner
PromoteByHand = ForcePrimary
RateLimit = RateLimitMiddleware
RedisPlace = RedisBackend
Remove = RemoveMember
Ring = HashRing
Service = ServiceClient
SharedLimiter = DistributedRateLimiter
Term = LeaderTerm
Transaction = KeyValueTransaction
Wanted = LockRequest
ZooKeeperPlace = ZooKeeperBackend
jump = jump_hash
