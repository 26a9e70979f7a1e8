"""Floor 0: pure algorithms. No I/O, no clock, no randomness of their own; tests/integration/test_repository.py has the ban list."""
