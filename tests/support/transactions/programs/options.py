"""What the generators of transaction programs and of durable sagas share on the command line."""

import gc
import logging
import warnings
from argparse import ArgumentParser
from dataclasses import dataclass

from quorate.testkit.seed_runner.generator import Generator, option
from tests.support.generators import parser_of


@dataclass
class ProgramGenerator[Run](Generator[Run]):
    logs: bool = option(False, "print the warnings of Quorate and SQLAlchemy")
    journal: bool = option(False, "add to each description what the program has observed")

    def prepare_worker(self) -> None:
        logging.disable(logging.NOTSET if self.logs else logging.CRITICAL)
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")  # The programs make this mistake on purpose.
        gc.set_threshold(50_000)


def forwarding_parser(name: str) -> ArgumentParser:
    """Returns the parser of `scripts/simulate NAME`, with the options and defaults of `python -m` on the generator's package."""
    parser = parser_of(name, seed_count=500)
    parser.add_argument("--first", type=int, default=0, dest="first_seed", help="the same as --first-seed")
    parser.add_argument("--count", type=int, dest="seeds", help="the same as --seeds")
    parser.set_defaults(workers=1, examples=1, json_parts=["summary"])
    return parser
