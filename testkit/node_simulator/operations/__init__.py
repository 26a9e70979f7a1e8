"""Generated sequences of operator actions on a simulated cluster of one to five nodes.

    python -m quorate.testkit.node_simulator.operations --seeds 100

- deployment.py has the cluster, and a model of what each machine holds. The model does not rely on what the nodes say about their files.
- actions.py has what an operator does, and files.py has the file operations that this takes.
- neighbour.py has a second cluster with the same name, and a client that reaches the first one through a tunnel.
- checks.py has what must hold after each action.
- run.py generates and runs the sequence of a seed.
"""
