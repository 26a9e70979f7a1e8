"""Creates gossip members with short intervals, and their key files."""

from pathlib import Path

from quorate import Gossip
from quorate.protocols.gossip import GossipOptions

FAST = GossipOptions(probe_ms=200, timeout_ms=100, gossip_ms=100, suspicion_ms_min=500, sync_ms=1_000, reunion_ms=300)


def gossip(name: str, *join: Gossip, **more: object) -> Gossip:
    return Gossip(name, listen="127.0.0.1:0", join=[other.address for other in join], options=FAST, **more)


def key_file(path: Path, *lines: str) -> Path:
    path.touch(0o600)
    path.write_text("\n".join(lines))
    return path
