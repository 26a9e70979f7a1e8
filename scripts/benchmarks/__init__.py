"""The benchmark harness behind scripts/bench: clusters, load generators, measurement rounds and reports."""
