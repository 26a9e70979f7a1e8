"""Tools that test a cluster and the programs on it: simulators, a fault proxy, chaos runs, history checkers and comparisons."""
