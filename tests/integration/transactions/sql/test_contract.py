"""SQL databases keep the contract of resource managers."""

from tests.contracts.resource_manager import ResourceManagerContract


class TestSqlDatabase(ResourceManagerContract):
    """On each server, with each driver."""
