"""Keeps the public names of earlier releases working after a class, member or keyword argument has been renamed.

The old names are defined only in the tables EXPORTS, MEMBERS and ARGUMENTS. docs/reference/compatibility.md lists the old names.
"""

import inspect
from collections import ChainMap
from collections.abc import Callable
from functools import reduce, wraps
from importlib import import_module
from itertools import takewhile
from operator import attrgetter
from typing import Any

from quorate.inputs.signatures import signature_of

_MEMBERSHIP_CHANGES = {
    "Change": "MembershipChange",
    "Move": "MoveMember",
    "Promote": "PromoteLearner",
    "PromoteByHand": "ForcePrimary",
    "Remove": "RemoveMember",
}
EXPORTS = {
    "quorate": {
        "Admission": "BaseLock",
        "Breaker": "CircuitBreaker",
        "BreakerChanged": "CircuitBreakerStateChanged",
        "Call": "CircuitBreakerCall",
        "Changed": "PeerChanged",
        "Connecting": "AwaitableClient",
        "Decision": "RateLimitDecision",
        "Died": "PeerDied",
        "Here": "InMemoryBackend",
        "Hold": "LockHandle",
        "Joined": "PeerJoined",
        "Left": "PeerLeft",
        "Limiter": "RateLimiter",
        "LimiterCutOff": "LimiterDisconnected",
        "Pick": "BalancerPick",
        "Place": "Backend",
        "RateLimit": "RateLimitMiddleware",
        "RedisPlace": "RedisBackend",
        "Ring": "HashRing",
        "Service": "ServiceClient",
        "SharedLimiter": "DistributedRateLimiter",
        "Term": "LeaderTerm",
        "Transaction": "KeyValueTransaction",
        "Wanted": "LockRequest",
        "ZooKeeperPlace": "ZooKeeperBackend",
        "jump": "jump_hash",
        **_MEMBERSHIP_CHANGES,
    },
    "quorate.cluster.client.transaction": {"Transaction": "KeyValueTransaction"},  # This module is `quorate.txn`.
    "quorate.protocols.core": {"Refused": "RequestRefused", **_MEMBERSHIP_CHANGES},
    "quorate.services": {"Need": "Permission"},
    "quorate.transactions": {"Join": "TransactionMiddleware", "Joined": "JoinedTransaction", "Message": "TopicMessage"},
}
"""For each public module, a mapping from old exported names to current names."""

MEMBERS: dict[str, dict[str, str]] = {
    "LocalCluster": {"bring_back": "ensure_running"},
    "Backend": {"enter": "acquire", "promise": "caveat"},
    "Barrier": {"place": "backend"},
    "DistributedRateLimiter": {"most": "max_per_period"},
    "InMemoryBackend": {"cut_off": "expire_leases"},
    "Job": {"cut_off": "on_session_lost", "give_back": "requeue"},
    "LockHandle": {"is_certain": "is_valid", "why": "loss_reason"},
    "Registration": {"cut_off": "on_session_lost"},
    "ClientTasks": {"patience_s": "stop_grace_s"},
    "Workload": {"disturb": "inject_faults"},
    "Database": {"first": "is_first_delivery"},
    "Outbox": {"survey": "status"},
    "TopicMessage": {"again": "nack", "done": "ack"},
    "TransactionContext": {
        "at_work": "interruptible",
        "check_together": "check_compatible",
        "did_not_happen": "mark_no_effect",
        "is_last": "mark_last_step",
        "parts": "open_branches",
    },
}
"""For each subclass of `RenamedMembers`, a mapping from old method and attribute names to current names."""

ARGUMENTS: dict[str, dict[str, str]] = {
    "ConcurrencyLimiter": {"least": "minimum", "most": "maximum"},
    "Retry": {"pause": "backoff", "pause_max": "backoff_max"},
    "retry": {"pause": "backoff"},
    "Database.outbox": {"pause": "backoff"},
}
"""For each function that is decorated with `renamed_arguments`, a mapping from old keyword argument names to current names."""


def with_old_exports(
    module: str, names: list[str], lookup: Callable[[str], Any] | None = None
) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Returns replacements for a module's `__getattr__`, `__dir__` and `__all__` that also provide the module's old names.

    `lookup` is the module's existing `__getattr__`, if it has one.
    """
    all_names = [*names, *EXPORTS[module]]

    def get(name: str) -> Any:
        if name in EXPORTS[module]:
            return getattr(import_module(module), EXPORTS[module][name])
        if lookup is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return lookup(name)

    return get, lambda: list(all_names), all_names


class RenamedMembers:
    """A base class that keeps the old names of renamed methods and attributes working.

    The names are listed in MEMBERS. A subclass can override a member under either its old name or its current name.
    """

    __slots__ = ()

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        mixins = takewhile(lambda base: not issubclass(base, RenamedMembers), cls.__mro__[1:])
        defined = ChainMap(*(dict(vars(each)) for each in (cls, *mixins)))
        for base in cls.__mro__:
            for old, new in MEMBERS.get(base.__name__, {}).items() if RenamedMembers in base.__bases__ else ():
                # A method is copied rather than forwarded, so that an override can call `super()` under either name. An abstract property
                # is also copied, so that a subclass can implement it under either name.
                if old in defined:
                    setattr(cls, new, defined.get(new, defined[old]))
                elif new in defined and (inspect.isfunction(defined[new]) or getattr(vars(base).get(new), "__isabstractmethod__", False)):
                    setattr(cls, old, defined[new])
                elif base is cls:
                    setattr(cls, old, forwarded_attribute(new))


def forwarded_attribute(path: str, doc: str = ":meta private:") -> Any:
    """Returns a property that reads and writes the attribute at a dotted path, for a member that has been renamed or moved."""
    *owners, name = path.split(".")
    return property(attrgetter(path), lambda self, value: setattr(reduce(getattr, owners, self), name, value), doc=doc)


def forwarded_method(function: Callable[..., Any], path: str) -> Any:
    """Returns a method that calls `function` on the object at a dotted path, for a method that has moved to that object."""
    owner_of = attrgetter(path)

    def call(self: object, /, *arguments: object, **keywords: object) -> Any:
        return function(owner_of(self), *arguments, **keywords)

    async def call_and_await(self: object, /, *arguments: object, **keywords: object) -> object:
        return await call(self, *arguments, **keywords)

    method = call_and_await if inspect.iscoroutinefunction(function) else call
    method.__doc__ = ":meta private:"
    return wraps(function, assigned=("__name__",))(method)


def renamed_arguments[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Makes a function accept the old keyword arguments that ARGUMENTS lists for it. A constructor is listed under its class name."""
    name = function.__qualname__.removesuffix(".__init__")
    renamed = ARGUMENTS[name]

    @wraps(function)
    def wrapper(*arguments: P.args, **keywords: P.kwargs) -> T:
        for old in renamed.keys() & keywords.keys():
            if renamed[old] in keywords:
                raise TypeError(f"{name}() got both {renamed[old]} and its old name {old}; pass only {renamed[old]}")
            keywords[renamed[old]] = keywords.pop(old)
        return function(*arguments, **keywords)

    signature = signature_of(function)
    old_parameters = [signature.parameters[new].replace(name=old) for old, new in renamed.items()]
    vars(wrapper)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), *old_parameters])
    return wrapper
