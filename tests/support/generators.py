"""The generators of random tests, by name. scripts/simulate runs this module."""

import sys
from argparse import ArgumentParser
from pkgutil import resolve_name

from quorate.testkit.seed_runner.command import SEED_COUNT, main, make_parser

GENERATORS = {
    "engines": "tests.support.engine_seeds:Engines",
    "nodes": "quorate.testkit.node_simulator.generator:Nodes",
    "networks": "quorate.testkit.node_simulator.generator:Networks",
    "operators": "quorate.testkit.node_simulator.operations.generator:Operators",
    "programs": "tests.support.transactions.programs.seeds:Programs",
    "sagas": "tests.support.transactions.programs.sagas.seeds:Sagas",
    "statements": "tests.support.transactions.at.differential.seeds:Statements",
}


def parser_of(name: str, seed_count: int = SEED_COUNT) -> ArgumentParser:
    return make_parser(resolve_name(GENERATORS[name]), f"scripts/simulate {name}", seed_count)


if __name__ == "__main__":
    chooser = ArgumentParser("scripts/simulate")
    chooser.add_argument("name", choices=GENERATORS)
    parser = parser_of(chooser.parse_args(sys.argv[1:2]).name)
    sys.exit(main(parser, parser.parse_args(sys.argv[2:])))
