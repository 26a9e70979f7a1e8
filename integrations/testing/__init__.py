"""Support for the tests of applications: an in-process cluster, the pytest fixture `quorate_cluster`, and a mixin for unittest and Django.

pytest imports this package in every project that has Quorate installed, so the names in `__init__.pyi` are imported on first use.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
