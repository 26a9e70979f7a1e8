"""The hooks through which `quorate.testing` takes over the objects that an application has declared at import time.

Invariant: outside tests, no hook is set and nothing reads the registry, which keeps no object alive.
"""

from collections.abc import Awaitable, Callable
from functools import wraps
from itertools import count
from typing import Any, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

redirect: Callable[[Any, Any], Awaitable[None]] | None = None
"""If set, clients open no connection themselves. They call this function with their `Network` and the `Connection` to open."""
on_transition: Callable[[Any, Any], None] | None = None
"""If set, each transaction calls this function with itself and the `Status` that it has just reached."""
is_in_outage = False
"""True while a test has made its cluster unavailable. Requests then fail without being retried until their deadline."""
database_ids: dict[object, str] = {}
"""The unique id of each database that was read while `redirect` was set. A database keeps it when a test empties all its tables."""

_tracked: WeakValueDictionary[int, object] = WeakValueDictionary()
_numbers = count()


def track(instance: object) -> None:
    """Registers an object whose state must not pass from one test to the next."""
    _tracked[next(_numbers)] = instance


def tracked(kind: type[T]) -> list[T]:
    """Returns the registered objects of a class, oldest first."""
    return [instance for reference in _tracked.valuerefs() if isinstance(instance := reference(), kind) and instance is not None]


def resettable(kind: type[T]) -> type[T]:
    """Decorates a class whose instances return to their initial state between tests, by running their constructor again.

    The constructors of subclasses do not run again, because an application's subclass might have side effects.
    """
    initialize = kind.__init__

    @wraps(initialize)
    def remember(self: Any, *args: object, **kwargs: object) -> None:
        initialize(self, *args, **kwargs)
        if not hasattr(self, "_constructed_with"):
            self._constructed_with = kind, args, kwargs
            track(self)

    kind.__init__ = remember  # type: ignore[method-assign]
    return kind


def reset_all() -> None:
    """Returns every instance of a `resettable` class to its initial state."""
    for instance in tracked(object):
        if construction := getattr(instance, "_constructed_with", None):
            kind, args, kwargs = construction
            name = vars(instance).get("name")
            kind.__init__(instance, *args, **kwargs)
            if name:  # An unnamed policy has taken the name of the function that it decorates.
                vars(instance)["name"] = name
