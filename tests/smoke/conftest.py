"""Chooses the engine that the nodes of a test run."""

from tests.support.engines import pytest_generate_tests

__all__ = ["pytest_generate_tests"]
