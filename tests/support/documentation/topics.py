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
    "Network jitter": ("^no fault", rf"^jitter .* {SOME} delayed$", VALID),
    "Node failure": (r"^1 (?P<killed>n\d) (?!(?P=killed))n\d", VALID),
    "Message order": (f"{SOME} overtaken, {SOME} duplicated, {SOME} dropped", VALID),
    "CAP and BASE": ("^write done failed", "^write done done", r"healing (?P<value>\S+ visits: 2) (?P=value)", VALID),
    "Gossip": ("s 99 0 0", "s 0 99 0", "s 0 0 99"),
    "DNS": ("leaves 192.0.2.1 192.0.2.1, 192.0.2.2$", "expires 192.0.2.1 192.0.2.1$"),
    "Basic Paxos": ("n1 learned that red is chosen", "but had accepted red", "n2 learned that red is chosen", "VIOLATION"),
    "The livelock of Paxos": ("refused ballot 1.1", "refused ballot 1.2", "blue is chosen", "refused ballot 4.1"),
    "Fast Paxos": (r"n2 sent \[x\] directly", 'n2 acknowledged "x"', "saw a collision", r"to accept \[y\]", 'n3 acknowledged "z"'),
    "Multi-Paxos": ("to promise ballot 1.1", r'^Each write(?s:(?!promise ballot).)*acknowledged "x"', r"reported votes for \[y\]"),
    "Elections in Raft and ZAB": (
        "refused to vote for n2",
        "voted for n2, whose last zxid is 1:2",
        "n1 became the leader",
        "n2 became the",
    ),
    "Log repair in Raft and ZAB": ("n3 rejected the append", "TRUNC", "n3 removed the entries", "n3 removed the entries"),
    "Raft's commit rule": (r"n3 wrote \[x\]", "VIOLATION", "n5 became the leader", "n2 and n3 removed the entries"),
    "KRaft": (r"answered the fetch of n2 and n3 with \[x\]", "for the records after offset 2", r"n1 committed \[x\]"),
    "Log shipping": ('n1 acknowledged "x"', "x pending", "x lost", "x unknown", "discarded the errant entries"),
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
