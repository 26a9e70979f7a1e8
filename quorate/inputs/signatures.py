"""Reads the parameters of a function that an application supplies.

Python evaluates annotations when they are first read, so reading them fails if one names a class that is defined later or is imported only
for type checking. Such a name is left unevaluated here.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns the same as `inspect.signature`, but accepts annotations that cannot be evaluated."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)  # noqa: TID251
