"""Layer 0: pure algorithms that do no I/O, read no clock and have no source of randomness of their own.

tests/integration/test_repository.py lists what this layer must not use.
"""
