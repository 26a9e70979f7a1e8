"""Runs seeds of the node simulator. Example: python -m quorate.testkit.node_simulator --seeds 100 --engine zab"""

import sys

from quorate.testkit.node_simulator.generator import Nodes
from quorate.testkit.seed_runner.command import main, make_parser
from quorate.testkit.seed_runner.search import UNDECIDED

if __name__ == "__main__":
    parser = make_parser(Nodes, "python -m quorate.testkit.node_simulator")
    parser.epilog = "The default engine is raft. The exit code is 0 if all seeds pass, 1 if one fails, and 2 if one could not be judged."
    parser.set_defaults(engine="raft", examples=sys.maxsize)
    sys.exit(2 if (code := main(parser)) == UNDECIDED else code)
