"""The options with which tests measure each engine in the simulator."""

from quorate.protocols.kraft import KRaftOptions
from quorate.protocols.multipaxos import MultiPaxosOptions
from quorate.protocols.raft import RaftOptions
from quorate.protocols.zab import ZabOptions
from quorate.testkit.engine_simulator.engines import load

FIGURES = {"election_ticks": 100, "heartbeat_ticks": 10, "lease_ticks": 15, "commit_ticks": 1}
OPTIONS = {
    "raft": RaftOptions(**FIGURES, starts_quickly=True),
    "zab": ZabOptions(**FIGURES),
    "kraft": KRaftOptions(**FIGURES, starts_quickly=True),
    "multipaxos": MultiPaxosOptions(**FIGURES, starts_quickly=True),
}
RAFT, RAFT_OPTIONS = load("raft"), OPTIONS["raft"]
