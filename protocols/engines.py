"""The names of the consensus engines.

A new engine needs its own package, an entry here, and two adapters that are named after it. The first adapter is a function in
`cluster/node/engines.py` that builds the engine's options from a node's configuration. The second is the simulator's
`engines/NAME_view.py`, which exposes the engine's state.
"""

ENGINES = ("raft", "zab", "kraft", "multipaxos", "fastpaxos", "logship")
