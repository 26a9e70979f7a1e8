"""Benchmarks that run a cluster at ten times its usual size, in order to find costs that grow faster than the work."""
