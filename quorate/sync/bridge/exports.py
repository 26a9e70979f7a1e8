"""Imports the public names of a package on first use. Unlike `lazy_loader`, this module also supports names from other packages."""

import ast
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path


def attach_stub(package: str, file: str) -> tuple[Callable[[str], object], Callable[[], list[str]], list[str]]:
    """Returns `__getattr__`, `__dir__` and `__all__` for a package whose `__init__.pyi` lists its names in `from` imports."""
    stub = ast.parse(Path(file).with_suffix(".pyi").read_bytes())
    modules = {alias.name: str(node.module) for node in stub.body if isinstance(node, ast.ImportFrom) for alias in node.names}

    def load(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = vars(sys.modules[package])[name] = getattr(import_module(modules[name]), name)
        return value

    return load, lambda: sorted(modules), sorted(modules)
