"""The state of a whole cluster, put together from the status of each node, for `quorate status` and the dashboard."""
