"""TCP between simulated machines keeps its stream semantics under any link fault, and fails as a kernel's would."""

import socket
from random import Random

import pytest

from quorate.cluster.wire.tcp import set_keepalive
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.connection import RTO_NS_MIN
from tests.support.simulated_tcp import BOTH, World


@pytest.mark.parametrize("seed", range(5))
def test_a_stream_arrives_complete_and_in_order_over_the_worst_of_links(seed: int) -> None:
    rule = Rule(MILLISECOND, 30 * MILLISECOND, 200_000, 200_000, 200_000, 500 * MILLISECOND)
    world = World(rule, seed)
    ours, theirs = world.connected()
    rng = Random(seed)
    there, back = rng.randbytes(300_000), rng.randbytes(50_000)
    for offset in range(0, len(there), 6_000):
        ours.end.write(there[offset : offset + 6_000])
        theirs.end.write(back[offset // 6 : offset // 6 + 1_000])
    world.wait(600)

    assert there == theirs.data
    assert back == ours.data
    assert world.streams.network.lost > 10


def test_a_loss_is_a_stall_and_then_a_burst() -> None:
    world = World()
    ours, theirs = world.connected()
    world.streams.network.cut(BOTH)
    for word in (b"one ", b"two ", b"three"):
        ours.end.write(word)
    world.wait(0.05)
    world.streams.network.heal()
    world.wait(RTO_NS_MIN / SECOND - 0.06)
    assert b"" == theirs.data
    world.wait(0.03)

    assert b"one two three" == theirs.data


def test_a_port_without_a_listener_refuses_connections() -> None:
    world = World()
    task = world.dial(port=2)
    world.wait(1)

    assert isinstance(task.exception(), ConnectionRefusedError)


def test_a_powered_off_machine_does_not_answer_at_all() -> None:
    world = World()
    world.streams.died(world.b, power_loss=True)
    task = world.dial()
    world.wait(10)
    assert not task.done()
    world.wait(20)

    assert isinstance(task.exception(), TimeoutError)


def test_a_killed_process_is_detected_at_once() -> None:
    world = World()
    ours, _ = world.connected()
    world.b.kill()
    world.streams.died(world.b, power_loss=False)
    world.wait(0.01)

    assert [ConnectionResetError] == [type(error) for error in ours.lost]


def test_a_power_loss_is_detected_by_the_first_write_after_the_reboot() -> None:
    world = World()
    ours, _ = world.connected()
    world.b.kill()
    world.streams.died(world.b, power_loss=True)
    world.wait(5)
    assert [] == ours.lost
    world.streams.powered_off.discard("b")
    world.b = world.loop.process("b")
    world.listen()
    ours.end.write(b"are you there?")
    world.wait(0.01)

    assert [ConnectionResetError] == [type(error) for error in ours.lost]


def test_a_silent_partition_ends_a_connection_after_the_time_that_its_socket_allows() -> None:
    world = World()
    ours, theirs = world.connected()
    set_keepalive(ours.end, 5)
    world.streams.network.cut(BOTH)
    ours.end.write(b"lost")
    world.wait(4)
    assert [] == ours.lost
    world.wait(5)

    assert [TimeoutError] == [type(error) for error in ours.lost]
    assert [] == theirs.lost, "no timeout was configured"


def test_keepalive_probes_detect_a_dead_peer_but_tolerate_a_paused_one() -> None:
    """The kernel answers for a stopped process."""
    world = World()
    ours, _ = world.connected()
    set_keepalive(ours.end, 5)
    world.b.pause()
    world.wait(60)
    assert [] == ours.lost
    world.streams.network.cut(BOTH)
    world.wait(15)

    assert [TimeoutError] == [type(error) for error in ours.lost]


def test_a_one_way_cut_stalls_both_ways_because_nothing_is_acknowledged() -> None:
    world = World()
    ours, theirs = world.connected()
    set_keepalive(theirs.end, 5)
    world.streams.network.cut([("a", "b")])
    theirs.end.write(b"heard")
    ours.end.write(b"not heard")
    world.wait(1)
    assert (b"heard", b"") == (ours.data, theirs.data)
    world.wait(10)

    assert [TimeoutError] == [type(error) for error in theirs.lost]


def test_a_stalled_reader_blocks_the_writer() -> None:
    world = World()
    ours, theirs = world.connected()
    theirs.end.pause_reading()
    for _ in range(40):
        ours.end.write(bytes(64 << 10))
        world.wait(0.1)
    assert ours.is_full
    assert ours.end.get_write_buffer_size() > 0
    theirs.end.resume_reading()
    world.wait(30)

    assert not ours.is_full
    assert 40 * (64 << 10) == len(theirs.data)


def test_close_sends_buffered_data_and_abort_does_not() -> None:
    world = World()
    ours, theirs = world.connected()
    ours.end.write(b"last words")
    ours.end.close()
    world.wait(1)
    assert (b"last words", [None], [None]) == (theirs.data, theirs.lost, ours.lost)
    ours, theirs = world.connected()
    world.streams.network.cut(BOTH)
    ours.end.write(b"unsent")
    ours.end.abort()
    world.streams.network.heal()
    world.wait(10)

    assert (b"", [None]) == (theirs.data, ours.lost)


def test_a_dial_that_is_cancelled_leaves_nothing() -> None:
    world = World()
    task = world.dial()
    world.wait(0.0005)
    task.cancel()
    world.wait(1)

    assert task.cancelled()
    assert {} == world.streams.ends


def test_a_reset_by_the_network_reaches_both_sides() -> None:
    world = World()
    ours, theirs = world.connected()
    world.streams.reset("b", "a")
    world.wait(0.001)

    assert [[ConnectionResetError]] * 2 == [[type(error) for error in each.lost] for each in (ours, theirs)]


def test_a_simulated_socket_ignores_other_options() -> None:
    world = World()
    ours, _ = world.connected()
    ours.end.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    world.wait(200)

    assert [] == ours.lost
