"""Creates gossip members with short intervals, and their key files."""

from dataclasses import replace
from pathlib import Path

from quorate import Gossip
from quorate.protocols.gossip import GossipOptions

FAST = GossipOptions(probe_ms=200, timeout_ms=100, gossip_ms=100, suspicion_ms_min=500, sync_ms=1_000, reunion_ms=300)
"""For tests of failure detection. On a slow machine a member that is alive may be suspected too."""
TRUSTING = replace(FAST, probe_ms=3_600_000, timeout_ms=1_800_000)
"""Updates spread as quickly, but no probe times out during a test."""


def gossip(name: str, *join: Gossip, options: GossipOptions = TRUSTING, **more: object) -> Gossip:
    return Gossip(name, listen="127.0.0.1:0", join=[other.address for other in join], options=options, **more)


def key_file(path: Path, *lines: str) -> Path:
    path.touch(0o600)
    path.write_text("\n".join(lines))
    return path
