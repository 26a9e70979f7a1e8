"""How the playground presents each protocol: its name, its words for a term, and the cluster that it starts with."""

from dataclasses import dataclass

from quorate.protocols.core import NUMBER_MAX
from quorate.protocols.logship.messages import GENERATION_STEP

SHORT_TIMEOUTS = "election_ticks=50 heartbeat_ticks=15"
"""With the production timeouts, up to twenty rounds of heartbeats would pass before an isolated leader is replaced."""


@dataclass(frozen=True, slots=True)
class Presentation:
    title: str
    family: str
    """The kind of problem that the protocol solves. The page offers protocols of the same family side by side."""
    term: str = "term"
    options: str = ""
    packing: int = 0
    """If this is not 0, a term is a round times this number, plus the number of the node that owns the term."""
    node_count: int = 3

    def show_term(self, term: int) -> str:
        return ".".join(map(str, divmod(term, self.packing))) if self.packing and term else str(term)


LOG, VALUE, COMMIT = "Replicated logs", "A single value", "Atomic commit"
PROTOCOLS = {
    "raft": Presentation("Raft", LOG, "term", SHORT_TIMEOUTS),
    "zab": Presentation("ZAB", LOG, "epoch", SHORT_TIMEOUTS),
    "kraft": Presentation("KRaft", LOG, "epoch", SHORT_TIMEOUTS),
    "multipaxos": Presentation("Multi-Paxos", LOG, "ballot", SHORT_TIMEOUTS, NUMBER_MAX + 1),
    "fastpaxos": Presentation("Fast Paxos", LOG, "ballot", SHORT_TIMEOUTS, NUMBER_MAX + 1),
    "logship": Presentation("Log shipping", LOG, "generation", "heartbeat_ticks=15", GENERATION_STEP),
    "paxos": Presentation("Basic Paxos", VALUE, node_count=5),
    "2pc": Presentation("2PC", COMMIT),
    "3pc": Presentation("3PC", COMMIT),
    "3pc-majority": Presentation("3PC with a majority rule", COMMIT),
}


def engine_of(variant: str) -> str:
    return variant.partition(":")[0]


def title_of(variant: str) -> str:
    engine, _, ablation = variant.partition(":")
    return PROTOCOLS[engine].title + (f" with {ablation}" if ablation else "")
