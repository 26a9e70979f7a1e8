"""Records histories of concurrent operations and checks them against consistency models."""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
