"""The objects through which an application declares its databases and actions: `Coordinator` and `Database`."""
