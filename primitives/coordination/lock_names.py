"""Lock names that a decorator computes from the arguments of each call, as in `@Lock("account/{account.id}")`.

Invariant: a placeholder is either replaced or refused. Other braces, such as those of `{1}`, stay as they are.
"""

import inspect
import re
from collections.abc import Callable, Sequence
from functools import partial

from quorate.errors import BadRequest
from quorate.inputs.signatures import signature_of
from quorate.primitives.decorators import Function, PerCallPolicy, Policy, name_of

PLACEHOLDER = re.compile(r"\{([^\W\d]\w*|0?)(?:[.\[!:][^{}]*)?\}")
ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+>")
JOB_NAME = "_quorate_job_name"
"""The attribute in which `OncePerPeriod` notes its name on a function. `functools.wraps` copies it to outer decorators."""


def named_by_arguments(lock: Policy, names: Sequence[str], rename: Callable[..., Policy], function: Function) -> Policy:
    """Returns the policy that protects `function`. If the names refer to its parameters, each call uses `rename(*computed_names)`."""
    if (job := getattr(function, JOB_NAME, None)) and job in names:
        raise BadRequest(f"the OncePerPeriod of {name_of(function)} takes the lock {job} itself; remove or rename the decorator above it")
    fields = {field for name in names for field in PLACEHOLDER.findall(name)}
    if not fields:
        return lock
    signature = _signature_of(function)
    for field in sorted(fields - signature.parameters.keys()):
        refuse_placeholders(f"{{{field}}}")
    takes_any = any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values())
    # A decorator that supplies the first argument shifts the others. If they have defaults, the call still fits the signature.
    later = [each for each in signature.parameters.values() if each.name not in ("self", "cls")][1:]
    shiftable = fields & {each.name for each in later if each.kind < each.KEYWORD_ONLY and _may_shift_arguments(function)}

    def lock_for(*args: object, **kwargs: object) -> Policy:
        try:
            call = signature.bind(*args, **{name: value for name, value in kwargs.items() if takes_any or name in signature.parameters})
            call.apply_defaults()
            values: dict[str, object] = call.arguments
            if (positional := shiftable - kwargs.keys()) and args and _accepts(signature, None, *args, **kwargs):
                raise BadRequest(
                    f"the lock name of {name_of(function)} is wrong if a decorator below the lock supplies a positional argument; pass "
                    f"`{min(positional)}` by keyword, or put the lock directly above the `def`"
                )
        except TypeError as error:  # An inner decorator may supply arguments, so the positions mean nothing.
            if not fields <= (values := kwargs).keys():
                raise BadRequest(
                    f"cannot compute the lock name of {name_of(function)}: {error}; if another decorator supplies arguments, put the "
                    "lock directly above the `def`"
                ) from error

        def fill(found: re.Match[str]) -> str:
            try:
                text = found[0].format_map(values)
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                raise BadRequest(f"cannot compute {found[0]} in the lock name of {name_of(function)}: {error!r}") from error
            if ADDRESS.search(text) or isinstance(values[found[1]], set | frozenset):
                raise BadRequest(
                    f"{found[0]} in the lock name of {name_of(function)} is {text:.80}, which differs in each process; use an attribute "
                    f"that identifies the object, such as {{{found[1]}.id}}"
                )
            return text

        return rename(*(PLACEHOLDER.sub(fill, name) for name in names))

    return PerCallPolicy(lock, lock_for)


def _may_shift_arguments(function: Function) -> bool:
    """Returns True if the function has a decorator other than those of Quorate and contextlib, which pass all arguments unchanged."""
    if not hasattr(function, "__wrapped__"):
        return False
    package = getattr(function, "__globals__", {}).get("__name__", "").partition(".")[0]
    return package not in ("quorate", "contextlib") or _may_shift_arguments(function.__wrapped__)


def _accepts(signature: inspect.Signature, /, *args: object, **kwargs: object) -> bool:
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def _signature_of(function: Function) -> inspect.Signature:
    # Django's `method_decorator` passes a bound partial object, whose `__wrapped__` is the method that still expects `self`.
    inner = inspect.unwrap(function, stop=lambda each: isinstance(each, partial) or inspect.ismethod(each))
    return signature_of(partial(inner.func, *inner.args, **inner.keywords) if isinstance(inner, partial) else function)


def refuse_placeholders(name: str) -> None:
    """Raises BadRequest if a name that would be used literally looks like a template. Such a lock would not exclude the intended one."""
    if found := PLACEHOLDER.search(name):
        raise BadRequest(
            f"{found[0]} in a lock name would not be replaced; use an f-string, or decorate a function that has a parameter named "
            f"{found[1]!r}. If the braces come from data, escape them with `urllib.parse.quote`"
        )
