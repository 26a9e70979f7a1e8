"""The check, based on their logs, that nodes received a snapshot after each outage."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

from quorate.testkit.chaos.checks.snapshot_checks import missing, restored_ms
from quorate.testkit.chaos.record import FaultBand

BEGAN = datetime(2026, 11, 23, 20, 0, tzinfo=UTC)
KILLED = FaultBand("1", "kill", "kill one-follower (n2)", ("n2",), (), 2_000, 9_500, {"processes": 1})
WIPED = FaultBand("2", "wipe-disk", "wipe-disk one-follower (n2)", ("n2",), (), 11_000, None, {"disks lost": 1})
CUT = FaultBand("3", "isolate", "isolate n3", (), ("n3>n1", "n1>n3"), 0, 5_000, {"frames held": 90})


def line(event: str, at_s: float, group: str = "default") -> str:
    timestamp = (BEGAN + timedelta(seconds=at_s)).isoformat().replace("+00:00", "Z")
    return json.dumps({"group": group, "index": 7, "event": event, "level": "info", "timestamp": timestamp}) + "\n"


def test_a_nodes_log_shows_when_it_restored_a_received_snapshot(tmp_path: Path) -> None:
    """Local snapshots, other groups and events before the run do not count. The last line may be truncated."""
    reported = [
        line("snapshot restored", -5),
        line("snapshot taken", 1),
        line("snapshot restored", 2, "users"),
        line("snapshot restored", 9.5),
    ]
    log = tmp_path / "node.log"
    log.write_text("".join(reported) + "Traceback: snapshot restored\n" + line("snapshot restored", 12)[:40])

    assert [9_500.0] == restored_ms(log, BEGAN)
    assert [] == restored_ms(tmp_path / "none.log", BEGAN)


def test_each_outage_of_a_node_requires_its_own_snapshot() -> None:
    late = "No snapshot reached n2 after `wipe-disk one-follower (n2)`, so the run does not show that the node can catch up from one."

    assert [] == list(missing([KILLED, WIPED], {"n2": [9_900.0, 18_000.0]}))
    assert [late] == list(missing([KILLED, WIPED], {"n2": [9_800.0, 9_900.0], "n3": [18_000.0]}))
    assert 2 == len(list(missing([KILLED, WIPED], {"n2": [1_900.0]})))


def test_link_faults_alone_do_not_count_as_outages() -> None:
    assert ["No fault took a node down, so no node could catch up from a snapshot."] == list(missing([CUT], {"n3": [6_000.0]}))
