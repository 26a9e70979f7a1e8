"""The consensus engines by name.

A new one is its package, a line here, and two adapters that carry its name: a function in `cluster/node/engines.py` makes its options
from a node's configuration, the simulator's `engines/NAME_view.py` exposes its state.
"""

ENGINES = ("raft", "zab", "kraft", "multipaxos", "fastpaxos", "logship")
