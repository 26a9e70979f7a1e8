"""Saga steps, TCC actions and XA actions whose functions are plain functions. actions/actions.py describes the three kinds."""

from collections.abc import Callable
from functools import partial
from typing import Any

from quorate.errors import BadRequest
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.bridge.wrappers import Attribute, documented_like
from quorate.sync.transactions.functions import PlainFunction
from quorate.sync.transactions.lifetime import Declared, Lifetime
from quorate.sync.transactions.transaction import in_transaction
from quorate.transactions.application.actions import actions as aio
from quorate.transactions.application.actions.functions import name_of

Around = Callable[..., object]


class Action[**P, T](Declared[aio.Action[..., Any]]):
    """A declared function. Calling it inside a transaction creates a branch, and runs the function in the calling thread."""

    name = Attribute[str]('The name under which the log stores the action, such as "book", or "shop.reserve" in the database "shop".')

    def __init__(
        self, lifetime: Lifetime, function: Callable[..., T], declare: Callable[[Any], aio.Action[..., Any]], around: Around | None = None
    ) -> None:
        self._around = around
        self._calls: list[tuple[str, tuple[object, ...]]] = []
        """The declarations on the asyncio action, which a forked child repeats."""
        plain = PlainFunction(function, role=f"action {name_of(function)}", around=around)

        def declare_with_handlers() -> aio.Action[..., Any]:
            action = declare(plain)
            for method, arguments in self._calls:
                getattr(action, method)(*arguments)
            return action

        super().__init__(lifetime, f"action {plain.name!r}", declare_with_handlers)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = in_transaction(partial(self._started(), *args, **kwargs))
        return result

    def _declare_on_inner(self, method: str, *arguments: object) -> None:
        with current_runtime().lock:
            if not hasattr(self._inner, method):
                modes = '"xa" or "at"' if method == "check" else '"local"'
                what = f"have a {method} handler" if method in ("check", "confirm", "cancel") else f"use {method}()"
                raise BadRequest(f"{self.name} cannot {what}, because only actions of a database with mode={modes} can")
            getattr(self._inner, method)(*arguments)
            self._calls.append((method, arguments))

    def _declare_handler[H: Callable[..., object]](self, kind: str, handler: H, around: Around | None) -> H:
        self._declare_on_inner(kind, PlainFunction(handler, role=f"the {kind} handler of {self.name}", around=around))
        return handler

    @documented_like(aio.CompensableAction.confirm)
    def confirm[H: Callable[..., object]](self, handler: H) -> H:
        return self._declare_handler("confirm", handler, self._around)

    @documented_like(aio.CompensableAction.cancel)
    def cancel[H: Callable[..., object]](self, handler: H) -> H:
        return self._declare_handler("cancel", handler, self._around)

    @documented_like(aio.CompensableAction.renamed_from)
    def renamed_from(self, name: str) -> None:
        self._declare_on_inner("renamed_from", name)

    @documented_like(aio.CompensableAction.retire)
    def retire(self) -> None:
        self._declare_on_inner("retire")


class DatabaseAction[**P, T](Action[P, T]):
    """An action that receives a session. In `mode="local"`, it has `confirm` and `cancel` handlers, and otherwise a `check` handler."""

    def __init__(
        self, lifetime: Lifetime, function: Callable[..., T], declare: Callable[[Any], Any], around: Around, reading: Around
    ) -> None:
        super().__init__(lifetime, function, declare, around)
        self._reading = reading

    def check[H: Callable[..., object]](self, handler: H) -> H:
        """Declares the check handler, which returns whether the action can succeed. The handler runs before anything is locked."""
        return self._declare_handler("check", handler, self._reading)
