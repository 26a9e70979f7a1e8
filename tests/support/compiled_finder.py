"""Hides the checkout's `quorate` from the import system, so that the compiled package at the end of the path is found instead.

The environment that tests/support/builds.py creates runs this file at start-up. It therefore also applies to a process with a PYTHONPATH or
a working directory of its own. An earlier release on the path still takes precedence.
"""

import os
import sys
from importlib.machinery import SOURCE_SUFFIXES, FileFinder, ModuleSpec, SourceFileLoader
from types import ModuleType


class _CheckoutFinder(FileFinder):
    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        return None if fullname == "quorate" else super().find_spec(fullname, target)


def install(checkout: str) -> None:
    def hook(folder: str) -> FileFinder:
        if not os.path.isdir(folder) or os.path.realpath(folder) != checkout:  # The working directory may have been deleted.
            raise ImportError("not the checkout")
        return _CheckoutFinder(folder, (SourceFileLoader, SOURCE_SUFFIXES))

    if os.environ.get("TEST_BUILD") != "interpreted":
        sys.path_hooks.insert(0, hook)
        sys.path_importer_cache.clear()
