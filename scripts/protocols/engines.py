"""Shows the messages with which a consensus engine elects a leader, commits a write and recovers from a fault.

Three nodes run the engine's production code in the simulator, so the script needs no servers. The steps are written in the language of
docs/reference/scenario-language.md. `[2/1 x]` is the log entry with index 2, term (or epoch, or ballot) 1 and value x.
"""

import re
from collections.abc import Iterator
from itertools import groupby

from quorate.testkit.demo import argument_parser
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.scenario import Scenario

FAILOVER = "The leader crashes. The other two nodes elect a new one, which still has x."
STEPS = {
    "raft": {
        "n1 times out, wins a pre-vote and a vote, and commits an empty entry in its term.": "cluster 3; campaign n1; settle",
        "The leader pushes a write to the followers, and commits it once a majority has it.": "propose n1 x; settle; expect committed 2",
        FAILOVER: "kill n1; quietly run 300; log n2 n3; expect agreement",
    },
    "kraft": {
        "n1 is elected as in Raft and announces its epoch. The followers start to fetch.": "cluster 3; campaign n1; settle",
        "A write answers the waiting fetches, and the next fetches acknowledge it.": "propose n1 x; settle; expect committed 2",
        FAILOVER: "kill n1; quietly run 300; log n2 n3; expect agreement",
    },
    "zab": {
        "Election: each node votes for itself, then for the best candidate that it hears of.": "cluster 3; deliver; deliver; deliver",
        "Discovery and synchronization: the leader agrees a new epoch and aligns the logs.": "settle; expect leader n3",
        "Broadcast: a write is proposed, acknowledged and committed.": "propose n3 x; settle; expect committed 1",
        FAILOVER: "kill n3; quietly run 300; log n1 n2; expect agreement",
    },
    "multipaxos": {
        "n1 runs phase 1 (Prepare and Promise) once, for all slots of the log.": "cluster 3; campaign n1; settle",
        "Each write then needs only phase 2 (Accept and Accepted).": "propose n1 x; settle; propose n1 y; settle; expect committed 3",
        FAILOVER: "kill n1; quietly run 300; log n2 n3; expect agreement",
    },
    "fastpaxos": {
        "n1 becomes the coordinator and opens a fast round.": "cluster 3; elect n1; quietly run 20",
        "n2 sends a write directly to the acceptors, and commits it after two message delays.": (
            "propose n2 x; deliver; deliver; expect committed 2 n2"
        ),
        "n2 and n3 write at once. The votes collide, so the coordinator decides in a classic round.": (
            "propose n2 y; propose n3 z; settle; log; expect agreement"
        ),
    },
}
"""For each engine, the title of each step and its scenario commands."""
MESSAGE = re.compile(r"(?P<source>n\d) >>? (?P<destination>n\d) (?P<name>\w+)(?P<fields>.*)")
SHOWN_FIELD = re.compile(r"\[.+?\]|leader=n\d")


def abridge(trace: list[str]) -> Iterator[str]:
    """Omits disk writes and most fields of the messages, and prints a broadcast on one line."""

    def summary(line: str) -> str:
        sent = MESSAGE.fullmatch(line)
        return " ".join([sent["source"], sent["name"], *SHOWN_FIELD.findall(sent["fields"])]) if sent else line

    for text, lines in groupby((line for line in trace if " writes " not in line), summary):
        destinations = sorted({sent["destination"] for sent in map(MESSAGE.fullmatch, lines) if sent})
        yield text.replace(" ", f" -> {', '.join(destinations):8}", 1) if destinations else text


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("engine", choices=STEPS)
    parser.add_argument("--verbose", action="store_true", help="also print disk writes and all fields of the messages")
    options = parser.parse_args()
    scenario = Scenario(load(options.engine))
    print("An arrow is a message, * is an event, and [2/1 x] is the log entry with index 2, term 1 and value x.")
    for title, commands in STEPS[options.engine].items():
        trace = scenario.run("\n".join([*commands.split("; "), "----"])).partition("----\n")[2].splitlines()
        print(f"\n{title}", *(trace if options.verbose else abridge(trace)), sep="\n  ")


if __name__ == "__main__":
    main()
