"""The names of the consensus engines.

A new engine needs its own package, an entry here, and two adapters that are named after it. A function in `cluster/node/engines.py` builds
its options from a node's configuration, and the simulator's `engines/NAME_view.py` exposes its state.
"""

ENGINES = ("raft", "zab", "kraft", "multipaxos", "fastpaxos", "logship")
