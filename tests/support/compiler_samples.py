"""One function for each defect of mypyc that the compiled modules avoid. Each returns a value, or raises, differently once it is compiled.

The file is compiled alone, so it imports only the standard library. Private names belong to the sample that follows them.
"""

import asyncio
import bisect
import sys
from abc import ABC
from collections.abc import Callable, Generator, Iterator
from types import GeneratorType, SimpleNamespace
from typing import Any, Protocol, runtime_checkable


def _unknown(value: object) -> Any:
    """Hides the type of a value from the compiler, as decoding a request does."""
    return value


def as_after_a_sequence_pattern() -> object:
    match _unknown([1, 2]):
        case [1, *_] as row:
            return row
    return None


def star_pattern_on_a_tuple() -> object:
    match _unknown((1, 2)):
        case [_, *rest]:
            return rest
    return None


def int_pattern_on_a_bool() -> object:
    match _unknown(True):
        case int(number):
            return number
    return None


def float_annotated_as_int() -> object:
    number: int = _unknown(6.0)
    return number


def bytearray_annotated_as_bytes() -> object:
    data: bytes = _unknown(bytearray(b"a"))
    return data


class _Responder(Protocol):
    def reply(self) -> None: ...


def result_annotated_as_none() -> object:
    responder: _Responder = _unknown(SimpleNamespace(reply=lambda: 1))
    responder.reply()
    return "called"


def identity_of_a_tuple() -> object:
    original = _unknown((1, 2))
    position: tuple[int, int] = original
    return position is original


class _Link:
    def __init__(self) -> None:
        self.address: str | None = "a"

    def drop(self) -> None:
        self.address = None


def attribute_changed_after_narrowing() -> object:
    link = _Link()
    assert link.address is not None
    link.drop()
    return link.address is None


def deleted_attribute() -> object:
    del _unknown(_Link()).address
    return "deleted"


class _Empty:
    def __len__(self) -> int:
        return 0

    def __getitem__(self, index: int) -> int:
        raise IndexError(index)


def truth_of_an_optional_container() -> object:
    container: _Empty | None = _unknown(_Empty())
    return "true" if container else "false"


def class_as_a_sequence() -> object:
    return bisect.bisect(_unknown(_Empty()), 1)


def stored_generator_expression() -> object:
    items = [1, 2]
    popped = (items.pop() for _ in range(2))
    next(popped)
    return items


def nested_generator_closed_after_its_end() -> object:
    def steps() -> Generator[None]:
        yield

    started = steps()
    list(started)
    started.close()
    return "closed"


def _steps(log: list[str]) -> Iterator[None]:
    try:
        yield
    finally:
        log.append("finally")


def dropped_generator() -> object:
    log: list[str] = []
    next(_steps(log))
    return log


def type_of_a_generator() -> object:
    return type(_steps([])) is GeneratorType


def _closure(value: object) -> Callable[[], object]:
    def inner() -> object:
        return value

    def outer() -> object:
        return inner()

    return outer


def closure_that_names_another() -> object:
    """Returns the number of references to the captured value that remain without a garbage collection."""
    value = object()
    before = sys.getrefcount(value)
    _closure(value)
    return sys.getrefcount(value) - before


async def _reraise_later(name: str) -> None:
    try:
        raise ValueError(name)
    except ValueError:
        await asyncio.sleep(0)
        raise


async def _first_error_of(fail: Callable[[str], Any]) -> object:
    errors = await asyncio.gather(*[fail("first"), fail("second")], return_exceptions=True)
    return str(errors[0])


def raise_after_await_in_except() -> object:
    return asyncio.run(_first_error_of(_reraise_later))


async def _retry_later(failing: asyncio.Future[None]) -> None:
    try:
        await failing
    except ValueError:
        await asyncio.sleep(0)


def exception_left_by_await_in_except() -> object:
    """The task's own coroutine is interpreted, which does not help if the exception comes from a future."""
    scope: dict[str, Any] = {}
    exec("async def root(work): await work", scope)
    loop = asyncio.new_event_loop()
    failing = loop.create_future()
    loop.call_soon(loop.call_soon, failing.set_exception, ValueError("left"))
    loop.run_until_complete(scope["root"](_retry_later(failing)))
    return sys.exception()


async def _clean_up_later(name: str) -> None:
    try:
        raise ValueError(name)
    finally:
        await asyncio.sleep(0)


def await_in_finally() -> object:
    return asyncio.run(_first_error_of(_clean_up_later))


class _Shape(ABC):  # noqa: B024
    pass


class _Circle(_Shape):
    pass


class _Square(_Shape):
    pass


def sibling_under_an_abstract_base() -> object:
    circle = _unknown(_Circle())
    return isinstance(circle, _unknown(_Shape)) and isinstance(circle, _unknown(_Square))


@runtime_checkable
class _Closable(Protocol):
    def close(self) -> None: ...


def structure_of_a_protocol() -> object:
    return isinstance(_unknown(SimpleNamespace(close=print)), _Closable)


class _Settings:
    """Documented."""

    limit = 1


def class_attribute_without_classvar() -> object:
    return type(_unknown(_Settings).limit).__name__


def docstring() -> object:
    return _unknown(_Settings).__doc__


class _LateError(Exception):
    request_id = 0


def class_attribute_of_an_exception() -> object:
    return _unknown(_LateError()).request_id


def _depth(count: int) -> int:
    return 1 + _depth(count - 1) if count else 0


def deep_recursion() -> object:
    return _depth(10**8)


class _Endless:
    def __iter__(self) -> _Endless:
        return self

    def __next__(self) -> object:
        return None

    def throw(self, *arguments: object) -> object:
        return len(arguments)


def _delegate(inner: Any) -> Generator[object]:
    yield from inner


def arguments_of_a_delegated_throw() -> object:
    delegating = _delegate(_Endless())
    next(delegating)
    return delegating.throw(ValueError())
