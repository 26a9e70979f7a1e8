"""Runs seeds of the simulated operator. Example: python -m quorate.testkit.node_simulator.operations --seeds 500 --jobs 2"""

import sys

from quorate.testkit.node_simulator.operations.generator import Operators
from quorate.testkit.node_simulator.operations.run import PROGRAM
from quorate.testkit.seed_runner.command import main, make_parser

if __name__ == "__main__":
    parser = make_parser(Operators, PROGRAM, seed_count=20)
    parser.set_defaults(workers=1, examples=sys.maxsize, json_parts=["runs"])
    sys.exit(main(parser))
