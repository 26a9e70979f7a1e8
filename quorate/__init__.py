"""Quorate: a cluster runtime for Python.

from quorate import connect

async with connect("127.0.0.1:7001,127.0.0.1:7002") as client:
    await client.put("x", "1")
    item = await client.get("x")

The rule: a name costs its import when it is first used. Whatever imports any part of quorate imports this module, and the
command line, a node and the simulator do not need what a client needs.
"""

from typing import TYPE_CHECKING

from quorate import _moved

_moved.install()

if TYPE_CHECKING:
    from quorate.cluster.client import Client, Connecting, Lease, LeaseRequest, Subscription, Transaction, Watch, connect
    from quorate.cluster.client import transaction as txn
    from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeFact, NodeIdentity, NodeStatus, SnapshotInfo
    from quorate.cluster.embedded import embedded
    from quorate.cluster.kv_api.results import (
        CompactResult,
        DeleteResult,
        FutureRevision,
        GetResult,
        KeyLocked,
        KeyValue,
        LeaseExists,
        LeaseInfo,
        LeaseList,
        LeaseRevoked,
        LimitReached,
        PutResult,
        RangeResult,
        Stats,
        SwapResult,
        TxnResult,
        WatchEvent,
    )
    from quorate.cluster.replicated_log import Consistency, Leadership, ReplicatedLog
    from quorate.cluster.security.tls.credentials import Credentials
    from quorate.errors import (
        BadRequest,
        ChangeRefused,
        Compacted,
        Forbidden,
        LeaseNotFound,
        NotLeader,
        Overloaded,
        QuorateError,
        Refused,
        SessionExpired,
        Superseded,
        TooLarge,
        Unavailable,
        Uncertain,
    )
    from quorate.primitives.backends.interface import Contender, Hold, Place, Wanted
    from quorate.primitives.backends.memory import Here
    from quorate.primitives.backends.redis.backend import RedisPlace
    from quorate.primitives.backends.zookeeper.backend import ZooKeeperPlace
    from quorate.primitives.balancing.balancer import Balancer, Ejected, PanicEnded, Panicking, Pick, Readmitted
    from quorate.primitives.balancing.instances import Instance
    from quorate.primitives.clock import ManualClock, ManualTimer
    from quorate.primitives.coordination.barrier import Barrier
    from quorate.primitives.coordination.counting import Counter, Latch
    from quorate.primitives.coordination.election import Candidacy, Election, LeadershipEnded, LeadershipStarted, Term
    from quorate.primitives.coordination.locks import Admission, Grant, Lock, ReadWriteLock, Semaphore
    from quorate.primitives.coordination.queue import DeadLetter, Job, Queue, QueueStats
    from quorate.primitives.discovery.dns.server import DnsServer
    from quorate.primitives.discovery.registration import Registration
    from quorate.primitives.discovery.service import Service
    from quorate.primitives.errors import (
        BarrierBroken,
        BreakerOpen,
        BulkheadFull,
        Busy,
        JobLost,
        LeadershipLost,
        LockLost,
        RateLimited,
        Throttled,
    )
    from quorate.primitives.gossip.collections import GossipCounter, GossipMap, GossipSet
    from quorate.primitives.gossip.gossip import Gossip
    from quorate.primitives.hashing.maglev import Maglev
    from quorate.primitives.hashing.rendezvous import Rendezvous, jump
    from quorate.primitives.hashing.ring import Ketama, Ring
    from quorate.primitives.ratelimit.asgi import RateLimit, client_host
    from quorate.primitives.ratelimit.concurrency import ConcurrencyLimiter, LimitedRequest, RequestBlock
    from quorate.primitives.ratelimit.limiter import Decision, Limiter, LimitingEnded, LimitingStarted
    from quorate.primitives.ratelimit.rate import Rate
    from quorate.primitives.ratelimit.shared import LimiterCutOff, LimiterReconnected, SharedLimiter
    from quorate.primitives.resilience.breaker import Breaker, BreakerChanged, Call
    from quorate.primitives.resilience.bulkhead import Bulkhead
    from quorate.primitives.resilience.guard import Guard
    from quorate.primitives.resilience.retrying import Retry, RetryBudget, retry
    from quorate.primitives.resilience.throttle import Throttle
    from quorate.protocols.core import AddLearner, Change, Member, Move, Promote, PromoteByHand, Remove
    from quorate.protocols.gossip import Changed, Died, GossipOptions, Joined, Left, NameTaken, Peer
    from quorate.timing import Cancellable, Timing

__all__ = [
    "AddLearner",
    "Admission",
    "BadRequest",
    "Balancer",
    "Barrier",
    "BarrierBroken",
    "Breaker",
    "BreakerChanged",
    "BreakerOpen",
    "Bulkhead",
    "BulkheadFull",
    "Busy",
    "Call",
    "Cancellable",
    "Candidacy",
    "Change",
    "ChangeRefused",
    "Changed",
    "Client",
    "CompactResult",
    "Compacted",
    "ConcurrencyLimiter",
    "Connecting",
    "Consistency",
    "Contender",
    "Counter",
    "Credentials",
    "DeadLetter",
    "Decision",
    "DeleteResult",
    "Died",
    "DnsServer",
    "Ejected",
    "Election",
    "Forbidden",
    "FutureRevision",
    "GetResult",
    "Gossip",
    "GossipCounter",
    "GossipMap",
    "GossipOptions",
    "GossipSet",
    "Grant",
    "GroupStatus",
    "Guard",
    "Here",
    "Hold",
    "Instance",
    "Job",
    "JobLost",
    "Joined",
    "Ketama",
    "KeyLocked",
    "KeyValue",
    "Latch",
    "Leadership",
    "LeadershipEnded",
    "LeadershipLost",
    "LeadershipStarted",
    "Lease",
    "LeaseExists",
    "LeaseInfo",
    "LeaseList",
    "LeaseNotFound",
    "LeaseRequest",
    "LeaseRevoked",
    "Left",
    "LimitReached",
    "LimitedRequest",
    "Limiter",
    "LimiterCutOff",
    "LimiterReconnected",
    "LimitingEnded",
    "LimitingStarted",
    "Lock",
    "LockLost",
    "Maglev",
    "ManualClock",
    "ManualTimer",
    "Member",
    "MemberStatus",
    "Move",
    "NameTaken",
    "NodeFact",
    "NodeIdentity",
    "NodeStatus",
    "NotLeader",
    "Overloaded",
    "PanicEnded",
    "Panicking",
    "Peer",
    "Pick",
    "Place",
    "Promote",
    "PromoteByHand",
    "PutResult",
    "Queue",
    "QueueStats",
    "QuorateError",
    "RangeResult",
    "Rate",
    "RateLimit",
    "RateLimited",
    "ReadWriteLock",
    "Readmitted",
    "RedisPlace",
    "Refused",
    "Registration",
    "Remove",
    "Rendezvous",
    "ReplicatedLog",
    "RequestBlock",
    "Retry",
    "RetryBudget",
    "Ring",
    "Semaphore",
    "Service",
    "SessionExpired",
    "SharedLimiter",
    "SnapshotInfo",
    "Stats",
    "Subscription",
    "Superseded",
    "SwapResult",
    "Term",
    "Throttle",
    "Throttled",
    "Timing",
    "TooLarge",
    "Transaction",
    "TxnResult",
    "Unavailable",
    "Uncertain",
    "Wanted",
    "Watch",
    "WatchEvent",
    "ZooKeeperPlace",
    "client_host",
    "connect",
    "embedded",
    "jump",
    "retry",
    "txn",
]

if not TYPE_CHECKING:  # to a type checker a module with __getattr__ has every name, also a mistyped one
    _PLACES = {
        "quorate.cluster.client": ("Client", "Connecting", "Lease", "LeaseRequest", "Subscription", "Transaction", "Watch", "connect"),
        "quorate.cluster.client.status": ("GroupStatus", "MemberStatus", "NodeFact", "NodeIdentity", "NodeStatus", "SnapshotInfo"),
        "quorate.cluster.security.tls.credentials": ("Credentials",),
        "quorate.cluster.embedded": ("embedded",),
        "quorate.cluster.replicated_log": ("Consistency", "Leadership", "ReplicatedLog"),
        "quorate.cluster.kv_api.results": (
            "CompactResult",
            "DeleteResult",
            "FutureRevision",
            "GetResult",
            "KeyLocked",
            "KeyValue",
            "LeaseExists",
            "LeaseInfo",
            "LeaseList",
            "LeaseRevoked",
            "LimitReached",
            "PutResult",
            "RangeResult",
            "Stats",
            "SwapResult",
            "TxnResult",
            "WatchEvent",
        ),
        "quorate.primitives.coordination.barrier": ("Barrier",),
        "quorate.primitives.clock": ("ManualClock", "ManualTimer"),
        "quorate.primitives.coordination.counting": ("Counter", "Latch"),
        "quorate.primitives.discovery.dns.server": ("DnsServer",),
        "quorate.primitives.discovery.registration": ("Registration",),
        "quorate.primitives.discovery.service": ("Service",),
        "quorate.primitives.coordination.election": ("Candidacy", "Election", "LeadershipEnded", "LeadershipStarted", "Term"),
        "quorate.primitives.errors": (
            "BarrierBroken",
            "BreakerOpen",
            "BulkheadFull",
            "Busy",
            "JobLost",
            "LeadershipLost",
            "LockLost",
            "RateLimited",
            "Throttled",
        ),
        "quorate.primitives.hashing.maglev": ("Maglev",),
        "quorate.primitives.hashing.rendezvous": ("Rendezvous", "jump"),
        "quorate.primitives.hashing.ring": ("Ketama", "Ring"),
        "quorate.primitives.ratelimit.asgi": ("RateLimit", "client_host"),
        "quorate.primitives.ratelimit.concurrency": ("ConcurrencyLimiter", "LimitedRequest", "RequestBlock"),
        "quorate.primitives.ratelimit.limiter": ("Decision", "Limiter", "LimitingEnded", "LimitingStarted"),
        "quorate.primitives.ratelimit.rate": ("Rate",),
        "quorate.primitives.ratelimit.shared": ("LimiterCutOff", "LimiterReconnected", "SharedLimiter"),
        "quorate.primitives.balancing.balancer": (
            "Balancer",
            "Ejected",
            "PanicEnded",
            "Panicking",
            "Pick",
            "Readmitted",
        ),
        "quorate.primitives.balancing.instances": ("Instance",),
        "quorate.primitives.resilience.breaker": (
            "Breaker",
            "BreakerChanged",
            "Call",
        ),
        "quorate.primitives.resilience.bulkhead": ("Bulkhead",),
        "quorate.primitives.resilience.throttle": ("Throttle",),
        "quorate.primitives.resilience.retrying": (
            "Retry",
            "RetryBudget",
            "retry",
        ),
        "quorate.primitives.resilience.guard": ("Guard",),
        "quorate.timing": (
            "Cancellable",
            "Timing",
        ),
        "quorate.primitives.coordination.locks": ("Admission", "Grant", "Lock", "ReadWriteLock", "Semaphore"),
        "quorate.primitives.backends.memory": ("Here",),
        "quorate.primitives.backends.interface": ("Contender", "Hold", "Place", "Wanted"),
        "quorate.primitives.coordination.queue": ("DeadLetter", "Job", "Queue", "QueueStats"),
        "quorate.primitives.backends.redis.backend": ("RedisPlace",),
        "quorate.primitives.backends.zookeeper.backend": ("ZooKeeperPlace",),
        "quorate.primitives.gossip.collections": ("GossipCounter", "GossipMap", "GossipSet"),
        "quorate.primitives.gossip.gossip": ("Gossip",),
        "quorate.protocols.gossip": ("Changed", "Died", "GossipOptions", "Joined", "Left", "NameTaken", "Peer"),
        "quorate.protocols.core": ("AddLearner", "Change", "Member", "Move", "Promote", "PromoteByHand", "Remove"),
    }
    _PLACE = {name: place for place, names in _PLACES.items() for name in names}

    def __getattr__(name: str) -> object:
        """Import what stands behind the name, and keep it here."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        if name == "txn":
            found = import_module("quorate.cluster.client.transaction")
        else:
            found = getattr(import_module(_PLACE.get(name, "quorate.errors")), name)
        globals()[name] = found
        return found

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
