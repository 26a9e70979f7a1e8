"""Forwards to `scripts/simulate sagas`. Example: python -m tests.support.transactions.programs.sagas --first 1000 --count 5 --sweep"""

import sys

from quorate.testkit.seed_runner.command import main
from tests.support.transactions.programs.options import forwarding_parser

if __name__ == "__main__":
    sys.exit(main(forwarding_parser("sagas")))
