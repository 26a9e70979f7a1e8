"""Synthetic results: every row of every engine, with figures that a test can change."""

from quorate.testkit.comparison.measurements import Cell, exact, of
from quorate.testkit.comparison.results import IDLE, LAGGING, PAXOS, READS, SECTIONS, TEXTBOOK, WRITE, Results

WORDS = frozenset({"write.kinds", "write.other", "idle.kinds", "read.promise"})
ENGINES = ("raft", "zab", "kraft", "multipaxos", "fastpaxos", "logship")


def results(engines: tuple[str, ...] = ENGINES, samples: int = 12) -> Results:
    """Returns complete results, with a different value in every cell."""
    made = Results(engines, facts={"date": "today", "commit": "abc"})
    for section in SECTIONS:
        for place, row in enumerate(section.rows):
            for number, engine in enumerate(engines):
                made.put(row.key, engine, cell(row.key, 10 * (place + 1) + number, samples))
    for row in WRITE.rows[:6]:
        made.put(row.key, PAXOS, cell(row.key, 99, samples))
    if "raft" in engines:
        for row in (*WRITE.rows, *IDLE.rows, *READS.rows, *LAGGING.rows):
            if ".100000." not in row.key:
                made.put(row.key, TEXTBOOK, cell(row.key, 88, samples))
    return made


def cell(key: str, value: float, samples: int) -> Cell:
    if key in WORDS or key.endswith(".leader"):
        return f"words of {key}"
    if key.startswith(("write.", "both.", "batch.", "idle.", "read.", "lease.")):
        return exact(value)
    return of(value + step for step in range(samples))
