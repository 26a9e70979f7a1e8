"""Every engine that a configuration can name can be created from it."""

from pathlib import Path
from random import Random

import pytest

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.node.engines import make_core, options_of
from quorate.protocols.core import Configuration, Member, Recovered
from quorate.protocols.engines import ENGINES
from quorate.protocols.fastpaxos import FastPaxos
from quorate.protocols.kraft import KRaft
from quorate.protocols.logship import Logship, LogshipOptions, Tenure
from quorate.protocols.multipaxos import MultiPaxos
from quorate.protocols.raft import HardState, Raft
from quorate.protocols.zab import Zab

LISTENER = {"listen": "127.0.0.1:0"}


def config(engine: str, **more: object) -> NodeConfig:
    member = {"number": 1, "peer": "127.0.0.1:1", "client": "127.0.0.1:2"}
    fields = {"cluster": "c", "node": "n1", "data": Path("data"), "peer": LISTENER, "client": LISTENER, "members": {"n1": member}}
    return NodeConfig(**fields, engine=engine, **more)  # type: ignore[arg-type]


def test_the_configured_engine_is_created() -> None:
    members = Configuration((Member("n1", 1),))
    made = [type(make_core(config(engine), members, Random(1), 1, Recovered())) for engine in ENGINES]

    assert [Raft, Zab, KRaft, MultiPaxos, FastPaxos, Logship] == made


def test_the_log_of_another_engine_is_refused() -> None:
    with pytest.raises(TypeError, match="this log was written by another engine: its hard state has type HardState"):
        make_core(config("zab"), Configuration(), Random(1), 2, Recovered(promise=HardState(1, "")))


@pytest.mark.parametrize("engine", [one for one in ENGINES if one != "logship"])
def test_log_shipping_and_the_consensus_engines_refuse_each_others_logs(engine: str) -> None:
    with pytest.raises(TypeError, match="this log was written by another engine: its hard state has type Tenure"):
        make_core(config(engine), Configuration(), Random(1), 2, Recovered(promise=Tenure(1001, "n1", "")))
    with pytest.raises(TypeError, match="this log was written by another engine: its hard state has type HardState"):
        make_core(config("logship"), Configuration(), Random(1), 2, Recovered(promise=HardState(1, "")))


def test_the_modes_of_log_shipping_are_checked() -> None:
    def mode(engine: str = "logship", **fields: object) -> LogshipOptions:
        options = options_of(config(engine, logship=fields))
        assert isinstance(options, LogshipOptions)
        return options

    semisync = mode(mode="semisync", acks=2, ack_timeout_ms=50)

    assert (True, 2, 5) == (semisync.semisync, semisync.acks, semisync.ack_timeout_ticks)
    assert not mode().semisync
    with pytest.raises(ValueError, match="Input should be 'async' or 'semisync'"):
        mode(mode="sync")
    with pytest.raises(
        ValueError, match='acks and ack_timeout_ms require mode = "semisync", because async mode does not wait for replicas'
    ):
        mode(acks=2)
    with pytest.raises(ValueError, match="greater than or equal to 1"):
        mode(mode="semisync", acks=0)
    with pytest.raises(ValueError, match=r'logship: these settings require engine = "logship", got "raft"; remove the \[logship\] section'):
        mode("raft", mode="semisync")


def test_priorities_are_refused_where_they_would_do_nothing() -> None:
    with pytest.raises(ValueError, match="zab elects the node with the longest history, then the one with the highest number"):
        config("zab", priority=3, target_priority=3)
    with pytest.raises(ValueError, match="logship has no elections, and primaries are promoted manually; remove `priority`"):
        config("logship", priority=3, target_priority=3)
    with pytest.raises(ValueError, match="multipaxos elects the first node to complete the prepare phase; remove `priority`"):
        config("multipaxos", priority=3, target_priority=3)
