"""The hooks through which `quorate.testing` takes over the objects that an application has declared at import time.

Invariant: outside tests, no hook is called and nothing reads the registry, which keeps no object alive.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from itertools import count
from typing import Any, Protocol
from weakref import WeakValueDictionary

redirect: Callable[[Any, Any], Awaitable[None]] | None = None
"""If set, clients open no connection themselves. They call this function with their `Network` and the `Connection` to open."""
on_begin: Callable[[Any], None] | None = None
"""If set, each outermost `Transaction` calls this function with itself when it is entered."""
on_transition: Callable[[Any, Any], None] | None = None
"""If set, each transaction's `LifeCycle` calls this function with itself and the `Status` that it has just reached."""
test_finalizers: list[Callable[[], None]] = []
"""The functions that the pytest plugin calls after every test, whether or not it uses a cluster."""
database_ids: dict[object, str] = {}
"""The unique id of each database that was read while `redirect` was set. A database keeps it when a test empties all its tables."""
simulated_process: ContextVar[str] = ContextVar("name of the simulated process", default="")
"""The name by which a lock describes its holder in a simulation. The length of the real one would change the timing of a seed."""


class Resettable(Protocol):
    def _reset_state(self) -> None:
        """Returns to the state in which the object was declared."""


_resettable: WeakValueDictionary[int, Resettable] = WeakValueDictionary()
_tracked: WeakValueDictionary[int, object] = WeakValueDictionary()
_numbers = count()


def track(instance: object) -> None:
    """Registers an object whose state must not pass from one test to the next."""
    _tracked[next(_numbers)] = instance


def tracked[T](kind: type[T]) -> list[T]:
    """Returns the registered objects of a class, oldest first."""
    return [instance for reference in _tracked.valuerefs() if isinstance(instance := reference(), kind) and instance is not None]


def reset_between_tests(instance: Resettable) -> None:
    """Registers an object for `reset_all`."""
    _resettable[next(_numbers)] = instance


def reset_all() -> None:
    for reference in _resettable.valuerefs():
        if (instance := reference()) is not None:
            instance._reset_state()
