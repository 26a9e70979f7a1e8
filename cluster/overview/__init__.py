"""The state of a whole cluster, assembled from the status of each node, for `quorate status` and the dashboard."""
