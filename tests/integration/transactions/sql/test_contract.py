"""SQL databases meet the contract of resource managers."""

from tests.contracts.resource_manager import ResourceManagerContract


class TestSqlDatabase(ResourceManagerContract):
    """Runs the contract on each server with each driver."""
