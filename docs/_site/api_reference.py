"""A Sphinx extension that generates the Python API reference. It expands each name that a page in reference/api lists."""

import builtins
import inspect
import re
import sys
import textwrap
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, get_args

from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer
from sphinx.transforms.post_transforms import SphinxPostTransform
from sphinx.util import logging

from quorate import Client
from quorate.sync.bridge.wrappers import Attribute

PUBLIC_MODULES = (
    *("quorate", "quorate.cluster.client.transaction", "quorate.cluster.local", "quorate.cluster.targets", "quorate.protocols.core"),
    *("quorate.services", "quorate.sync", "quorate.sync.transactions", "quorate.transactions"),
)
SYNCHRONOUS_PACKAGES = ("quorate.sync", "quorate.django")
SYNCHRONOUS_PAGES = ("docs/reference/api/sync", "docs/reference/api/django")
INTERNAL_ARGUMENT = re.compile(r"\((inner|make|lifetime|runtime): ")
"""The first argument of a synchronous class that only Quorate instantiates."""
QUALIFIED_NAME = re.compile(r"`quorate(\.\w+)+`")
LISTED_NAME = re.compile(r"^- `(quorate[\w.]*)\.(\w+)`$", re.MULTILINE)
FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def expand_names(app: Sphinx, page: str, source: list[str]) -> None:
    if page.startswith("docs/reference/api/"):
        source[0] = LISTED_NAME.sub(lambda name: f"\n```{{eval-rst}}\n{_directive(name[1], name[2])}\n```\n", source[0])


def _directive(module: str, name: str) -> str:
    value = resolve_name(f"{module}.{name}")
    if inspect.isclass(value):
        options = [":members:", ":undoc-members:", ":exclude-members: code"]
        if any(map(_is_public, value.__bases__)):
            options.append(":show-inheritance:")
        if value.__module__.startswith("quorate.sync.") or value is Client:  # These inherit public members from internal base classes.
            skipped = [
                base.__name__ for base in value.__mro__[1:] if _is_public(base) or base.__module__ in ("builtins", "collections.abc")
            ]
            options.append(f":inherited-members: {', '.join(skipped)}")
            _annotate_attributes(value)
        kind = "autoexception" if issubclass(value, BaseException) else "autoclass"
        return f".. {kind}:: {module}.{name}\n" + textwrap.indent("\n".join(options), "   ")
    if inspect.isroutine(value):
        return f".. autofunction:: {module}.{name}"
    return f".. py:data:: {name}\n   :module: {module}\n\n" + textwrap.indent(_with_links(_constant_docstring(module, name)), "   ")


def _annotate_attributes(kind: type) -> None:
    """Turns each `name = Attribute[T](...)` into the annotation `name: T`, from which autodoc takes the attribute's type."""
    attributes = inspect.getmembers_static(kind, lambda member: isinstance(member, Attribute))
    kind.__annotations__ = inspect.get_annotations(kind) | {name: get_args(each.__orig_class__)[0] for name, each in attributes}


def _is_public(kind: type) -> bool:
    return any(getattr(import_module(module), kind.__name__, None) is kind for module in PUBLIC_MODULES)


def _constant_docstring(module: str, name: str) -> str:
    """Returns the docstring below a constant's assignment. Autodoc does not find it if the public module only re-exports the constant."""
    value = resolve_name(f"{module}.{name}")
    for path, candidate in list(sys.modules.items()):
        defines_it = path.startswith("quorate.") and name in vars(candidate) and vars(candidate)[name] is value
        if defines_it and (lines := ModuleAnalyzer.for_module(candidate.__name__).find_attr_docs().get(("", name))):
            return "\n".join(lines)
    logging.getLogger(__name__).warning("%s.%s has no docstring", module, name)
    return ""


def convert_markdown(app: Sphinx, kind: str, name: str, value: Any, options: Any, lines: list[str]) -> None:
    """Turns the Markdown code fences of a docstring into reStructuredText."""

    def block(fence: re.Match[str]) -> str:
        return f"\n{fence[1]}.. code-block:: {fence[2] or 'text'}\n\n{textwrap.indent(fence[3], '   ')}"

    lines[:] = FENCE.sub(block, "\n".join(lines)).split("\n")
    if kind in ("attribute", "property", "data") and ":" in lines[0].lstrip(":"):
        lines[0] = f": {lines[0]}"  # Napoleon reads the text before the first colon as a type, so this gives it an empty one.


def link_counterparts(app: Sphinx, kind: str, name: str, value: Any, options: Any, lines: list[str]) -> None:
    """Turns names such as `quorate.Lock` into links, because the synchronous API refers to the asyncio API for its arguments."""
    if name.startswith(SYNCHRONOUS_PACKAGES):
        lines[:] = map(_with_links, lines)


def _with_links(text: str) -> str:
    return QUALIFIED_NAME.sub(r":py:obj:\g<0>", text)


def format_signature(
    app: Sphinx, kind: str, name: str, value: Any, options: Any, signature: str | None, returns: str | None
) -> tuple[str | None, str | None]:
    """Hides internal constructors, and replaces defaults such as `<function f>` with `...`, because Sphinx only formats valid Python."""
    is_wrapper = kind == "class" and name.startswith(SYNCHRONOUS_PACKAGES)
    if is_wrapper and INTERNAL_ARGUMENT.match(signature or "") and "Args:" not in value.__doc__:
        return "", None
    return signature and re.sub(r"<[^<>]*(<locals>[^<>]*)?(<lambda>)?>", "...", signature), returns


class QualifyNames(SphinxPostTransform):
    """Links a name that both APIs have, such as `Client`, to the class of the API in which the name appears."""

    default_priority = 5  # It must run before Sphinx resolves the references.

    def run(self, **options: Any) -> None:
        objects = self.env.domains.python_domain.objects
        classes = [name for name, entry in objects.items() if entry.objtype in ("class", "exception") and not entry.aliased]
        is_synchronous = self.env.docname.startswith(SYNCHRONOUS_PAGES)
        own = [name for name in classes if name.startswith(SYNCHRONOUS_PACKAGES) == is_synchronous]
        for reference in self.document.findall(pending_xref):
            if reference.get("refdomain") != "py":
                continue
            if hasattr(builtins, target := reference["reftarget"]):
                reference.attributes.pop("refspecific", None)  # Otherwise `bytes` would lead to an attribute of that name.
            elif len(matches := [name for name in own if name.endswith(f".{target}")]) == 1:
                reference["reftarget"] = matches[0]


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", expand_names)
    app.connect("autodoc-process-signature", format_signature)
    app.connect("autodoc-process-docstring", convert_markdown, priority=400)  # It must run before Napoleon.
    app.connect("autodoc-process-docstring", link_counterparts)
    app.add_post_transform(QualifyNames)
    return {"parallel_read_safe": True}
