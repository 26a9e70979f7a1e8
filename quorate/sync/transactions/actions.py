"""Saga steps, TCC actions and XA actions whose functions are plain functions. transactions/actions/actions.py describes the three kinds."""

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, ParamSpec, TypeVar

from quorate.errors import BadRequest
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.bridge.wrappers import Attribute
from quorate.sync.transactions.functions import PlainFunction
from quorate.sync.transactions.lifetime import Declared, Lifetime
from quorate.sync.transactions.transaction import in_transaction
from quorate.transactions.actions import actions as aio
from quorate.transactions.actions.functions import name_of

H = TypeVar("H", bound=Callable[..., object])
P = ParamSpec("P")
T = TypeVar("T")
Around = Callable[..., object]


class Action(Declared[aio.Action[..., Any]], Generic[P, T]):
    """A declared function. Calling it inside a transaction creates a branch, and runs the function in the calling thread."""

    name = Attribute[str]('The name under which the log stores the action, such as "book", or "shop.reserve" in the database "shop".')

    def __init__(
        self, lifetime: Lifetime, function: Callable[..., T], declare: Callable[[Any], aio.Action[..., Any]], around: Around | None = None
    ) -> None:
        self._around = around
        self._handlers: dict[str, PlainFunction[object]] = {}
        plain = PlainFunction(function, role=f"action {name_of(function)}", around=around)

        def declare_with_handlers() -> aio.Action[..., Any]:
            action = declare(plain)
            for kind, handler in self._handlers.items():
                getattr(action, kind)(handler)
            return action

        super().__init__(lifetime, f"action {plain.name!r}", declare_with_handlers)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = in_transaction(partial(self._started(), *args, **kwargs))
        return result

    def _declare_handler(self, kind: str, handler: H, around: Around | None) -> H:
        plain = PlainFunction(handler, role=f"the {kind} handler of {self.name}", around=around)
        with current_runtime().lock:
            if not hasattr(self._inner, kind):
                modes = '"xa" or "at"' if kind == "check" else '"local"'
                raise BadRequest(f"{self.name} cannot have a {kind} handler, because only actions of a database with mode={modes} have one")
            getattr(self._inner, kind)(plain)
            self._handlers[kind] = plain
        return handler

    def confirm(self, handler: H) -> H:
        """Declares the confirm handler, which runs after the transaction has been committed. Use it as a decorator."""
        return self._declare_handler("confirm", handler, self._around)

    def cancel(self, handler: H) -> H:
        """Declares the cancel handler, which compensates the action after a rollback. Use it as a decorator."""
        return self._declare_handler("cancel", handler, self._around)


class DatabaseAction(Action[P, T]):
    """An action that receives a session. In `mode="local"`, it has `confirm` and `cancel` handlers, and otherwise a `check` handler."""

    def __init__(
        self,
        lifetime: Lifetime,
        function: Callable[..., T],
        declare: Callable[[Any], aio.Action[..., Any]],
        around: Around,
        reading: Around,
    ) -> None:
        super().__init__(lifetime, function, declare, around)
        self._reading = reading

    def check(self, handler: H) -> H:
        """Declares the check handler, which returns whether the action can succeed. The handler runs before anything is locked."""
        return self._declare_handler("check", handler, self._reading)
