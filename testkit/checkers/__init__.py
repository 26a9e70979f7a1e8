"""Records histories of concurrent operations and checks them against consistency models."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
