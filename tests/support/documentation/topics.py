"""The topics of docs/start/tour.md, and what the command of each must show."""

import re
from typing import NamedTuple

from tests.support.documentation.pages import page, rows

PAGE = "docs/start/tour.md"


class Topic(NamedTuple):
    name: str
    command: str
    needs: list[str]
    exit_code: int


TOPICS = [
    Topic(name[1:].partition("]")[0], command.strip("`"), re.findall(r"\*Needs (.*?)\.\*", text), int("exit code 1" in text))
    for name, command, text in (cells for cells in rows(page(PAGE)) if len(cells) == 3 and cells[0] != "Topic")
]
SOME = r"[1-9][\d,]*"
VALID = r"^VALID"
TRANSFERRED = ("after alice balance 70", "after bob balance 130", "outcome committed")
LOCK = (
    "while A renews it: busy",
    r"B waits again: acquired with token (?P<token>\d+)\.",
    "it had lost the lock",
    "freed B's lock: busy",
    r"owner=grant: acquired with token (?P=token)\.",
    "without it: busy",
    "arrive in the order F, C, G, D, E",
    "acquire it in the order F, C, G, D, E",
)
EVIDENCE = {
    "Network jitter": ("^no fault", rf"^jitter .* {SOME}$", VALID),
    "Node failure": (r"^1 (?P<killed>n\d) (?!(?P=killed))n\d", VALID),
    "Message order": (f"{SOME} overtaken, {SOME} duplicated, {SOME} dropped", VALID),
    "CAP and BASE": ("^write done failed", "^write done done", r"healing (?P<value>\S+ visits: 2) (?P=value)", VALID),
    "Gossip": ("s 99 0 0", "s 0 99 0", "s 0 0 99"),
    "DNS": ("leaves 192.0.2.1 192.0.2.1, 192.0.2.2$", "expires 192.0.2.1 192.0.2.1$"),
    "Basic Paxos and its livelock": ("red is chosen", "p2: accept 1.2 red", "refused", "nothing is chosen", "backs off", "blue is chosen"),
    "Fast Paxos": ("n2 -> n1, n3 Values", 'n2 answers "x": done', r"\* collision", "n1 -> n2, n3 Accept", 'n3 answers "z": done'),
    "Multi-Paxos": ("n3 Prepare$", r'^Each write(?s:(?!Prepare).)*answers "y": done'),
    "ZAB": ("n1 .* leader=n1", "n1 .* leader=n3", "Diff", "Proposal", "Commit", "n3 crashes", "became_leader epoch=2"),
    "Raft": ("voted term=1", r"Append \[2/1 x", "n1 crashes", "became_leader term=2", r"n2 \[.*2/1 x"),
    "KRaft": ("BeginQuorumEpoch", r"Fetched \[2/1 x", "n2 -> n1 Fetch$", r"n1 commits \[2/1 x"),
    "ZAB against Raft": (f"^Claims: {SOME} confirmed", "CONFIRMED .* raft .* zab "),
    "MySQL-style replication": (f"isolated {SOME} {SOME}$", f"manually {SOME} 0$", "^INVALID"),
    "2PC": ("prepare alice yes", "prepare bob yes", "decision commit", "commit bob done", *TRANSFERRED),
    "2PC: blocking": ("^naive .* committed", "^timeout=1 .* rolled back", "^phases=3 .* committed", "^TCC .* committed"),
    "2PC: coordinator failure": ("^naive longer than", r"^quorate [\d.]+ s 1,000 1,000"),
    "2PC: partial commit": ("^naive 1,000 1,100 1", "^quorate 900 1,100 0"),
    "3PC": ("can-commit bob yes", "pre-commit alice yes", "do-commit alice done", *TRANSFERRED),
    "3PC in a partition": ("locks held: a, b, c", "all agree", "they disagree", "locks held: a$"),
    "XA": ("yes 1,000 1,000 1 locked", "committed 900 1,100 0 free", "yes 900 1,100 1 locked", "rolled back 900 1,100 0 free"),
    "AT": ("locally 900 1,000 1 free", "committed 900 1,100 0", "locally 800 1,100 1 free", "rolled back 900 1,100 0"),
    "TCC": ("try bob yes: balance 100", "confirm bob done", *TRANSFERRED),
    "Saga": ("step alice done", "step bob failed", "compensate alice", "after alice balance 100", "rolled back"),
    "Local message table": ("back 1,000 1,000 0", "down 900 1,000 1", "lost 900 1,100 1", "duplicate 900 1,100 1", "900 1,100 0"),
    "Transactional messages": ("1,000 1 nothing", "rolled back 1,000 0 nothing", "1,000 1 nothing", "committed 1,100 0 order 2$"),
    "Lock renewal, expiry, ownership, re-entry and fairness": ("^Backend quorate", *LOCK),
    "Locks on Redis": ("^Backend redis", *LOCK),
    "Locks on ZooKeeper": ("^Backend zookeeper", *LOCK),
    "Fencing tokens": ("^first writes.* accepted rejected", "^lost updates 1 1 0$", "LockLost"),
    "Elections": (r"^bully n\d n\d and n\d accepted", "^raft .* rejected", "^zab .* rejected"),
    "Load balancing": (r"^round-robin \S+ \S+ 99\d 5 ", r"^least-connections \S+ \S+ 1\d\d 5 "),
    "Consistent hashing": (r"^hash modulo n 80\.", r"^hash ring 2\d\.\S+ \S+ 0\.0%"),
    "Rate limits": ("limit is 10 ", "^fixed-window .* 20$", "^sliding-log .* 10$"),
    "Circuit breakers": ("failed open", "rejected open", "failed half-open", "succeeded half-open", "succeeded closed"),
}
"""For each topic, patterns that the output must match in this order, after runs of spaces are reduced to one."""
