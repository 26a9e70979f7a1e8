"""Tools for testing a cluster and the applications that use it: simulators, a fault proxy, chaos runs, history checkers and comparisons."""
