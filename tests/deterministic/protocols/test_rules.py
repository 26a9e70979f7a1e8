"""Every rule of Raft and KRaft has a test with fixed steps that fails without it. The seeds that do the same are in test_ablations.py."""

import re
from pathlib import Path

from quorate.protocols import kraft, raft
from quorate.protocols.core import Entry
from quorate.protocols.shared.log import Log


def test_every_rule_has_a_test_that_fails_without_it() -> None:
    rules = {name for name in (*dir(raft.Rules), *vars(kraft.Rules)) if not name.startswith("_") and name != "log_type"}
    sources = "".join(path.read_text("utf-8") for path in Path(__file__).parent.rglob("test_*raft_*.py"))

    assert rules == set(re.findall(r'^@fails_without\("(\w+)"\)', sources, re.MULTILINE))


class Unclipped(Log):
    """Mistakes the late sync of an overwritten batch for the sync of its replacement."""

    def clip(self, index: int) -> None: ...


def test_without_the_clip_an_overwritten_batch_makes_others_durable() -> None:
    """1. Entries 1-3 of term 1 are being written. 2. Truncated to 1, others take their place. 3. The first sync ends."""
    for log, expected in ((Log(), 1), (Unclipped(), 3)):
        log.extend([Entry(index, 1, 0, 0, b"") for index in (1, 2, 3)])
        log.mark_written(1)
        log.truncate(1)
        log.extend([Entry(index, 2, 0, 0, b"") for index in (2, 3)])
        log.mark_written(2)
        log.synced(1)

        assert expected == log.durable
