"""Histories of concurrent clients, and the checkers that say whether a consistent service could have given them."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
