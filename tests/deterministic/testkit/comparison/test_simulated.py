"""The steps of a comparison and their results, which do not depend on the worker that runs them."""

import msgpack
import pytest

from quorate.cluster.wire.codec import decode, encode
from quorate.protocols.engines import ENGINES
from quorate.protocols.raft.messages import Commit
from quorate.protocols.textbook.paxos import Ballot, Prepare
from quorate.testkit.comparison.engines import UnknownEngine, check, defaults, paxos_bytes, simulated_engine, wire_bytes
from quorate.testkit.comparison.results import LAGS, LIVE, SECTIONS, Results
from quorate.testkit.comparison.simulated import MANUAL_FAILOVER, Effort, Trial, run, simulate, steps

SMALL = Effort(2, (0, 50), shape_seeds_max=1, heavy_seeds_max=1)


def test_an_unknown_engine_lists_the_known_engines() -> None:
    with pytest.raises(UnknownEngine, match=r"unknown engine 'chain'; the engines are raft, zab, kraft, multipaxos"):
        check(["raft", "chain"])


def test_engines_are_deduplicated_and_ordered() -> None:
    assert ("raft", "zab") == check(["zab", "raft", "zab"])
    assert "raft" == ENGINES[0]


def test_engines_are_compared_with_a_nodes_default_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_TIMING__ELECTION_TIMEOUT_MS", "5000")

    for name in ENGINES:
        assert 1000 == defaults(name).timing.election_timeout_ms
        assert 100 == getattr(simulated_engine(name).options, "election_ticks", 100)


def test_a_message_is_as_long_as_the_frame_that_carries_it() -> None:
    """["m", [group, crc32, payload]] as a notification: cluster/peers/peers.py."""
    message = Commit(term=3, index=700)
    frame = msgpack.packb((2, "m", ("default", 0xFFFFFFFF, encode(message))))

    assert len(frame) == wire_bytes(message)
    assert message == decode(encode(message))
    assert 0 < paxos_bytes(Prepare(Ballot(1, 1))) < 40


@pytest.mark.full
def test_the_steps_fill_every_row_that_the_simulator_can_measure() -> None:
    made = steps(("raft",), Effort(1, LAGS))
    simulated = {row.key for section in SECTIONS if section is not LIVE for row in section.rows}
    cheap = [step for step in made if step.name in ("basic", "commits")]
    filled = {key for step in cheap for key in run(step)[0]}

    kinds = ("write", "both", "everywhere", "batch", "idle", "read", "lease")
    assert filled == {key for key in simulated if key.partition(".")[0] in kinds}
    assert {"basic", "commits", "election", "lag", "catch-up", "partition"} == {step.name for step in made}


@pytest.mark.full
def test_results_do_not_depend_on_the_worker_or_the_order_of_steps() -> None:
    chosen = [step for step in steps(("raft", "zab"), SMALL) if step.name in ("election", "lag", "basic")]
    shown: list[str] = []

    def found(work: list[Trial], workers: int) -> Results:
        results = Results(("raft", "zab"))
        simulate(work, results, lambda done, words: shown.append(words), workers)
        return results

    here, there = found(chosen, 1), found(list(reversed(chosen)), 2)

    assert here.cells == there.cells
    assert list(here.cells) == list(there.cells)
    assert len(shown) == 2 * len(chosen)
    assert [] == here.missing


def test_an_engine_without_elections_is_shown_as_manual() -> None:
    cells, missing = run(Trial("logship", "election", SMALL, 1.0, "closed 3"))

    assert ({f"election.closed.3.{what}" for what in ("ms", "served", "messages", "attempts")}, {MANUAL_FAILOVER}) == (
        set(cells),
        set(cells.values()),
    )
    assert [] == missing


def test_a_measurement_that_times_out_is_reported_as_missing_with_the_reason() -> None:
    """Fifty writes are left in the log: there is nothing to stream a snapshot for."""
    cells, missing = run(Trial("raft", "catch-up", Effort(1, (), catch_up_lag=50), 1.0, "snapshot"))

    assert {} == cells
    assert ["raft, seed 0: expected the follower to catch up from a snapshot, but it used the log"] == missing


def test_one_reason_for_many_steps_is_reported_once() -> None:
    """Two steps of which each fails in the same way; the seed is part of the reason."""
    effort = Effort(1, (), catch_up_lag=50)
    work = [Trial("raft", "catch-up", effort, weight, "snapshot") for weight in (1.0, 2.0)]
    results = Results(("raft",))
    simulate(work, results, lambda done, words: None, 1)

    why = "raft, seed 0: expected the follower to catch up from a snapshot, but it used the log"
    assert [("raft: catch-up snapshot, catch-up snapshot", why)] == results.missing
