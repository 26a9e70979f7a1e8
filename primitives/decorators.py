"""The decorator support that all primitives share, for every kind of function.

Invariant: a decorated function is either protected while it does its work, or rejected with BadRequest. For a generator, the work is the
iteration. For a context manager, the work is the `with` block. The wrapper has the same kind (coroutine function, generator and so on) and
signature as the original function, because frameworks such as FastAPI and pytest inspect both.

Relies on internals of Python: the code objects of contextlib's decorators, and when async generator hooks are read. This protects context
managers and streams. Tested by tests/deterministic/primitives/test_decorators.py.
"""

import inspect
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from enum import Enum
from functools import cached_property, partial, wraps
from types import AsyncGeneratorType, CoroutineType, GeneratorType, TracebackType
from typing import Any, cast

from quorate.errors import NEEDS_ASYNC_WITH, BadRequest
from quorate.loops import running_loop
from quorate.primitives.blocks import Blocks, resumed
from quorate.primitives.endings import Stop

Function = Callable[..., Any]


class Kind(Enum):
    """The kind of value that a call of a function returns."""

    PLAIN = "its result"
    COROUTINE = "a coroutine"
    GENERATOR = "a generator"
    ASYNC_GENERATOR = "an async generator"
    CONTEXT_MANAGER = "a context manager"
    ASYNC_CONTEXT_MANAGER = "an async context manager"


ASYNC_KINDS = (Kind.COROUTINE, Kind.ASYNC_GENERATOR, Kind.ASYNC_CONTEXT_MANAGER)

# contextlib has no public way to recognize the results of its decorators, so samples provide the code objects and the types.
_SAMPLES: dict[Kind, Function] = {
    Kind.CONTEXT_MANAGER: contextmanager(cast(Function, list)),
    Kind.ASYNC_CONTEXT_MANAGER: asynccontextmanager(cast(Function, list)),
}
_KINDS_BY_CODE = {sample.__code__: kind for kind, sample in _SAMPLES.items()}
_KINDS_BY_RESULT: dict[type, Kind] = {
    CoroutineType: Kind.COROUTINE,
    GeneratorType: Kind.GENERATOR,
    AsyncGeneratorType: Kind.ASYNC_GENERATOR,
    **{type(sample()): kind for kind, sample in _SAMPLES.items()},
}


class Policy(ABC):
    """A decorator that applies a resilience policy, such as a retry or a rate limit.

    For a generator function, the policy covers the call until the generator yields its first item.
    """

    _charges_on_entry = False
    """True if entering the policy consumes a resource, such as a rate limit token. A call must not enter such a policy twice."""
    _needs_result = False
    """True if the policy acts on the result of a call, and so cannot cover an iteration or a `with` block."""

    def __call__[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
        """Returns `function` wrapped in this policy, with the same kind and signature.

        Args:
            function: A function, coroutine function, generator, async generator, `@contextmanager` or `@asynccontextmanager` function,
                static or class method, property, partial or callable object. If it is a class, only the constructor is protected.

        Raises:
            BadRequest: The policy cannot protect this kind of object.
        """
        return cast("Callable[P, R]", _decorate(self._layers(), function))

    def _layers(self) -> Sequence[Policy]:
        """Returns the policies to apply, from the outermost to the innermost."""
        return (self,)

    def _name_after(self, function: Function) -> None:
        """Gives an unnamed policy the name of the first function that it decorates."""
        if getattr(self, "name", None) == "":
            self.name = name_of(function)

    def _for_function(self, function: Function) -> Policy:
        """Returns the policy to apply to this function."""
        return self

    @abstractmethod
    def _block(self) -> AbstractAsyncContextManager[object]:
        """Returns the context manager for one call. Raises BadRequest if the policy can be used only as a decorator."""

    @abstractmethod
    def _around_async[**P, R](self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]: ...

    @abstractmethod
    def _around_sync[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
        """Wraps a synchronous function. Raises BadRequest if the policy needs an event loop."""

    def _around_generator(self, function: Function) -> Function:
        return _forwarding(self._around_sync(_starting(function)), nullcontext)

    def _around_async_generator(self, function: Function) -> Function:
        return _forwarding_async(self._around_async(_starting_async(function)), nullcontext)


class BlockPolicy(Policy):
    """A decorator that runs a function inside a context manager, such as a lock or a bulkhead.

    For a generator function, the context manager stays entered until the generator finishes.
    """

    def _block(self) -> AbstractAsyncContextManager[object]:
        return cast("AbstractAsyncContextManager[object]", self)

    def _sync_blocks(self, function: Function) -> Callable[[], AbstractContextManager[object]]:
        """Returns a factory that creates the context manager for each call of a synchronous function.

        Raises BadRequest if the policy supports only asynchronous functions.
        """
        if not isinstance(self, AbstractContextManager):
            raise BadRequest(
                f"{name_of(function)} is synchronous, so it cannot wait for {self!r}; declare it with `async def`, or import the decorator "
                "from `quorate.sync`"
            )
        return lambda: self

    def _around_async[**P, R](self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        async def protected(*args: P.args, **kwargs: P.kwargs) -> R:
            async with self._block():
                return await function(*args, **kwargs)

        return protected

    def _around_sync[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
        block = self._sync_blocks(function)

        def protected(*args: P.args, **kwargs: P.kwargs) -> R:
            with block():
                return function(*args, **kwargs)

        return protected

    def _around_generator(self, function: Function) -> Function:
        return _forwarding(_starting(function), self._sync_blocks(function))

    def _around_async_generator(self, function: Function) -> Function:
        return _forwarding_async(_starting_async(function), self._block)


class PerCallPolicy(Policy):
    """Applies the policy that `choose` returns for the arguments of each call. It refuses the functions that `sample` refuses."""

    def __init__(self, sample: Policy, choose: Callable[..., Policy]) -> None:
        self._sample = sample
        self._choose = choose

    def _wrap(self, around: Callable[[Policy], Function]) -> Function:
        around(self._sample)
        return lambda *args, **kwargs: around(self._choose(*args, **kwargs))(*args, **kwargs)

    def _block(self) -> AbstractAsyncContextManager[object]:
        return self._sample._block()

    def _around_sync(self, function: Function) -> Function:
        return self._wrap(lambda policy: policy._around_sync(function))

    def _around_async(self, function: Function) -> Function:
        call = self._wrap(lambda policy: policy._around_async(function))

        async def protected(*args: object, **kwargs: object) -> object:
            return await call(*args, **kwargs)

        return protected

    def _around_generator(self, function: Function) -> Function:
        return _forwarding(_starting(self._wrap(lambda policy: policy._around_generator(function))), nullcontext)

    def _around_async_generator(self, function: Function) -> Function:
        return _forwarding_async(_starting_async(self._wrap(lambda policy: policy._around_async_generator(function))), nullcontext)


class AsyncBlockFactory[R](BlockPolicy):
    """An async context manager and decorator whose function `enter` fills an exit stack for each `async with` block.

    Use it instead of `@asynccontextmanager` around an application's code, because that decorator fails on immutable exceptions.
    """

    def __init__(self, name: str, enter: Callable[[AsyncExitStack], Awaitable[R]]) -> None:
        self._name = name
        self._enter = enter
        self._blocks: Blocks[AsyncExitStack] = Blocks()

    def __repr__(self) -> str:
        return self._name

    __exit__ = NEEDS_ASYNC_WITH

    async def __aenter__(self) -> R:
        async with AsyncExitStack() as entered:
            value = await self._enter(entered)
            self._blocks.begin(entered.pop_all())
        return value

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._blocks.end().__aexit__(kind, error, trace)


def name_of(function: Function) -> str:
    if isinstance(function, partial):
        return name_of(function.func)
    return getattr(function, "__qualname__", None) or repr(function)


def kind_of(function: Function) -> Kind:
    """Returns the `Kind` of the function itself, such as coroutine or generator, without looking at any function that it wraps."""
    if inspect.iscoroutinefunction(function):
        return Kind.COROUTINE
    if inspect.isgeneratorfunction(function):
        return Kind.GENERATOR
    if inspect.isasyncgenfunction(function):
        return Kind.ASYNC_GENERATOR
    if isinstance(function, partial):
        return kind_of(function.func)
    if inspect.isfunction(call := type(function).__call__):
        return kind_of(call)
    return _KINDS_BY_CODE.get(getattr(function, "__code__", cast(Any, None)), Kind.PLAIN)


def check_function(argument: str, value: object, *, plain: bool = False) -> None:
    """Requires a function. With `plain`, it must return its result directly, because a coroutine or a generator is always true."""
    if not callable(value) or (plain and kind_of(value) is not Kind.PLAIN):
        raise BadRequest(f"{argument} must be a {'synchronous ' if plain else ''}function, got {value!r:.80}")


def _wrapped_kind(function: Any) -> Kind:
    """Returns the `Kind` of the function inside a plain wrapper. The result is only a hint, because the wrapper can return anything."""
    while function is not None and (kind := kind_of(function)) is Kind.PLAIN:
        if isinstance(function, partial):
            function = function.func
        else:
            function = getattr(function, "__wrapped__", None) or getattr(type(function).__call__, "__wrapped__", None)
    return kind


def _decorate(layers: Sequence[Policy], function: Any) -> object:
    if isinstance(function, staticmethod | classmethod):
        return type(function)(cast(Function, _decorate(layers, function.__func__)))
    if isinstance(function, cached_property):
        return cached_property(cast(Function, _decorate(layers, function.func)))
    if isinstance(function, property):
        accessors: list[Any] = [each and _decorate(layers, each) for each in (function.fget, function.fset, function.fdel)]
        return type(function)(*accessors)
    if inspect.isclass(function) and issubclass(function, BaseException):
        raise BadRequest(
            f"cannot decorate the exception class {name_of(function)}; to retry on this exception, write retry(on={function.__name__})"
        )
    if not callable(function):
        raise BadRequest(f"{function!r} is not callable; put this decorator directly above the `def`")
    for layer in layers:
        layer._name_after(function)
    layers, kind = [layer._for_function(function) for layer in layers], kind_of(function)
    return wraps(function)(_protect_plain(layers, function) if kind is Kind.PLAIN else _protect(layers, function, kind))


def _protect(layers: Sequence[Policy], function: Function, kind: Kind) -> Function:
    if kind is Kind.CONTEXT_MANAGER:
        return contextmanager(_protect(layers, _entering(function), Kind.GENERATOR))
    if kind is Kind.ASYNC_CONTEXT_MANAGER:
        return asynccontextmanager(_protect(layers, _entering_async(function), Kind.ASYNC_GENERATOR))
    protected = function
    for layer in reversed(layers):
        around = {
            Kind.PLAIN: layer._around_sync,
            Kind.COROUTINE: layer._around_async,
            Kind.GENERATOR: layer._around_generator,
            Kind.ASYNC_GENERATOR: layer._around_async_generator,
        }
        protected = _named_like(function, cast(Function, around[kind])(protected))
    return protected


def _named_like(original: Function, wrapper: Function) -> Function:
    """Gives `wrapper` the qualified name of `original`, so that the errors of outer policies name the user's function."""
    wrapper.__qualname__ = name_of(original)
    return wrapper


class _Lazy(Stop):
    """An exception that carries a lazy result, such as a coroutine, out through the enclosing policies. It is a `Stop`, so that the
    policies record no outcome.
    """

    def __init__(self, result: object) -> None:
        self.result = result


def _protect_plain(layers: Sequence[Policy], function: Function) -> Function:
    """Wraps a plain function in the policies.

    The function might do its work directly, or return a coroutine, generator or context manager. The wrapper therefore inspects each result
    to decide what to protect.
    """

    def eager(*args: object, **kwargs: object) -> object:
        result = function(*args, **kwargs)
        if type(result) in _KINDS_BY_RESULT and not _is_started_generator(result):
            raise _Lazy(result)
        if hasattr(type(result), "__await__"):
            raise BadRequest(
                f"{name_of(function)} is synchronous but returns an awaitable; declare it with `async def` and await the result inside it"
            )
        return result

    hint = _wrapped_kind(function)
    try:
        protected = _protect(layers, _named_like(function, eager), Kind.PLAIN)
    except BadRequest:
        if hint not in ASYNC_KINDS:
            raise
        protected = _protect(layers, _expecting(hint, function), hint)
        return _requiring_loop(protected) if hint is Kind.COROUTINE else protected
    confirmed: Function | None = None

    def dispatching(*args: object, **kwargs: object) -> object:
        nonlocal confirmed
        # A synchronous policy rejects a call that its asynchronous variant would queue. The synchronous policies are therefore skipped once
        # a result has shown that the function is asynchronous.
        if confirmed is not None and running_loop() is not None:
            return confirmed(*args, **kwargs)
        try:
            return protected(*args, **kwargs)
        except _Lazy as lazy:
            unused = [lazy.result]
        kind = _KINDS_BY_RESULT[type(unused[0])]
        if kind is hint and kind in ASYNC_KINDS and confirmed is None:
            confirmed = _protect(layers, _expecting(kind, function), kind)

        def attempt(*args: object, **kwargs: object) -> object:
            return unused.pop() if unused else function(*args, **kwargs)

        remaining = [layer for layer in layers if not layer._charges_on_entry]
        if kind is not hint and kind is not Kind.COROUTINE:  # The fallback has already covered the function's own work.
            remaining = [layer for layer in remaining if not layer._needs_result]
        return _protect(remaining, _named_like(function, attempt), kind)(*args, **kwargs)

    return dispatching


def _requiring_loop(protected: Function) -> Function:
    """Refuses a call outside an event loop. The `def` wrapper might run its coroutine itself, and its caller would then await nothing."""

    @inspect.markcoroutinefunction
    def checked(*args: object, **kwargs: object) -> object:
        if running_loop() is None:
            raise BadRequest(
                f"{name_of(protected)} has a synchronous wrapper, so it cannot wait outside an event loop; put this decorator directly "
                "above the `async def`"
            )
        return protected(*args, **kwargs)

    return checked


def _is_started_generator(result: object) -> bool:
    """Returns True if the result is a generator that has already started. Such a generator cannot be wrapped, because its caller may `send`
    a value to it immediately.
    """
    return isinstance(result, GeneratorType) and inspect.getgeneratorstate(result) != inspect.GEN_CREATED


def _expecting(kind: Kind, function: Function) -> Function:
    needed = {Kind.COROUTINE: "__await__", Kind.ASYNC_GENERATOR: "asend", Kind.ASYNC_CONTEXT_MANAGER: "__aenter__"}[kind]

    def checked(*args: object, **kwargs: object) -> object:
        result = function(*args, **kwargs)
        if not hasattr(result, needed):
            raise BadRequest(
                f"calling {name_of(function)} did not return {kind.value}, because another decorator changed its result; apply "
                "this decorator below the other one"
            )
        return result

    return _named_like(function, checked)


def _entering(function: Function) -> Function:
    def entered(*args: object, **kwargs: object) -> Iterator[object]:
        with function(*args, **kwargs) as value:
            yield value

    return _named_like(function, entered)


def _entering_async(function: Function) -> Function:
    async def entered(*args: object, **kwargs: object) -> AsyncIterator[object]:
        async with function(*args, **kwargs) as value:
            yield value

    return _named_like(function, entered)


def _starting(function: Function) -> Function:
    """Wraps a generator function so that each call advances the generator to its first item.

    The wrapper returns `(generator, first_item)`, or `(None, return_value)` if the generator yields nothing.
    """

    def start(*args: object, **kwargs: object) -> tuple[Generator[object, object, object] | None, object]:
        generator = function(*args, **kwargs)
        try:
            return generator, next(generator)
        except StopIteration as stop:
            return None, stop.value

    return _named_like(function, start)


def _starting_async(function: Function) -> Function:
    async def start(*args: object, **kwargs: object) -> tuple[AsyncGenerator[object, object] | None, object]:
        generator = function(*args, **kwargs)
        # The forwarding generator closes this generator. If the asyncgen hooks were installed, the event loop would also close it,
        # concurrently and outside the policy.
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None, finalizer=lambda _: None)
        try:
            first = anext(generator)
        finally:
            sys.set_asyncgen_hooks(*hooks)
        try:
            return generator, await first
        except StopAsyncIteration:
            return None, None

    return start


def _forwarding(start: Function, block: Callable[[], AbstractContextManager[object]]) -> Function:
    """Returns a generator function that enters `block()` and then delegates to the generator that `start` creates. The delegation behaves
    like `yield from` (PEP 380).
    """

    def forward(*args: object, **kwargs: object) -> Generator[object, object, object]:
        with block():
            generator, item = start(*args, **kwargs)
            while generator is not None:
                try:
                    step = partial(generator.send, (yield item))
                except GeneratorExit:
                    generator.close()
                    raise
                except BaseException as error:
                    step = partial(generator.throw, error)
                try:
                    item = step()
                except StopIteration as stop:
                    return stop.value
                finally:
                    del step  # A thrown exception refers to this frame, and the cycle would delay its cleanup.
            return item

    return forward


def _forwarding_async(start: Function, block: Callable[[], AbstractAsyncContextManager[object]]) -> Function:
    async def forward(*args: object, **kwargs: object) -> AsyncGenerator[object, object]:
        async with block():
            generator, item = await start(*args, **kwargs)
            while generator is not None:
                try:
                    sent = yield item
                    await resumed()
                    step = generator.asend(sent)
                except GeneratorExit:
                    await generator.aclose()
                    raise
                except BaseException as error:
                    step = generator.athrow(error)
                try:
                    item = await step
                except StopAsyncIteration:
                    return
                finally:
                    del step

    return forward
