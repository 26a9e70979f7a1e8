"""Forwards to `scripts/simulate programs`. Example: python -m tests.support.transactions.programs mariadb --api django --count 300"""

import sys

from quorate.testkit.seed_runner.command import main
from tests.support.transactions.programs.options import forwarding_parser
from tests.support.transactions.programs.seeds import DATABASES

if __name__ == "__main__":
    parser = forwarding_parser("programs")
    parser.add_argument("database", choices=DATABASES)
    sys.exit(main(parser))
