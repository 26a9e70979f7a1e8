"""The interface between the seed runner and a generator of random tests."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import islice
from typing import Any


@dataclass(frozen=True, slots=True)
class Report:
    """A generator's description of one run."""

    seed: int
    failure: str = ""
    """The kind of failure, which one bug has in all its seeds and which shrinking preserves. It is empty if the run passed."""
    text: str = ""
    undecided: str = ""
    """The reason why the run could not be judged, if any."""
    counts: Mapping[str, int] = field(default_factory=dict)
    """Figures that the summary adds up."""
    options: Mapping[str, object] = field(default_factory=dict)
    """The values of the generator's options that replay this run, if they differ from those that were given."""
    details: Mapping[str, object] = field(default_factory=dict)
    """Further fields of the JSON output."""


def option(default: object, help: str, **declaration: object) -> Any:
    """Declares a field of a generator as a command-line option. The keyword arguments are those of `ArgumentParser.add_argument`."""
    return field(default=default, metadata={"help": help, **({"action": "store_true"} if default is False else {}), **declaration})


@dataclass
class Generator[Run](ABC):
    """A source of random tests. Its fields are its options, and each worker process gets a copy of it."""

    show: bool = option(False, "also describe the seeds that pass")
    trace: bool = option(False, "describe every seed with all its events")

    @property
    def batch_count(self) -> int:
        """The number of consecutive seeds that share a world. A failure is replayed with its whole batch."""
        return 1

    def open(self, stack: ExitStack) -> None:  # noqa: B027
        """Starts the servers that all workers share. Raises ValueError if the options contradict each other."""

    def prepare_worker(self) -> None:  # noqa: B027
        """Changes the settings of a worker process, such as its logging."""

    def summarize(self, counts: Mapping[str, int]) -> Mapping[str, float]:
        """Returns the figures of the summary, given the sums of the reports' counts."""
        return counts

    @abstractmethod
    def run(self, seeds: Sequence[int]) -> Iterable[Run]:
        """Runs a batch of seeds."""

    @abstractmethod
    def shrink(self, run: Run) -> Run:
        """Returns a run that has the same kind of failure and is as small as possible."""

    @abstractmethod
    def describe(self, run: Run) -> Report: ...


def flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def batches_of(seeds: Iterable[int], generator: Generator[Any]) -> Iterator[tuple[int, ...]]:
    left = iter(seeds)
    while batch := tuple(islice(left, generator.batch_count)):
        yield batch
