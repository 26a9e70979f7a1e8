"""The packet-level model delivers streams intact, and takes as long as TCP on Linux does. All times are virtual."""

from random import Random

import pytest

from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.packets.sender import OPTION_NAMES
from tests.support.simulated_tcp import BOTH, QUIET, RecordingProtocol, World

MIB = 1 << 20


def connected(rule: Rule = QUIET, seed: int = 1) -> tuple[World, RecordingProtocol, RecordingProtocol]:
    world = World(rule, seed, send_buffer_bytes=MIB)
    return world, *world.connected()


def keep_alive(side: RecordingProtocol, **options: int) -> None:
    for (level, option), name in OPTION_NAMES.items():
        if value := {"SO_KEEPALIVE": 1, **options}.get(name):
            side.end.get_extra_info("socket").setsockopt(level, option, value)


@pytest.mark.parametrize("seed", range(3))
def test_a_stream_arrives_complete_and_in_order_despite_loss_outages_and_a_stalled_reader(seed: int) -> None:
    rule, rng = Rule(MILLISECOND, 30 * MILLISECOND, 20_000), Random(seed)
    world, ours, theirs = connected(rule, seed)
    world.paths.limit("b", 500_000)
    data = rng.randbytes(3 * MIB)
    ours.end.write(data)
    ours.end.close()
    theirs.end.pause_reading()
    for _ in range(20):
        world.streams.network.set(BOTH, rng.choice((rule, rule, Rule(cut=True))))
        world.wait(rng.random() * 2)
    world.streams.network.heal()
    world.wait(60)
    assert [] == ours.lost, "the kernel cannot have accepted everything"
    theirs.end.resume_reading()
    world.wait(200)

    assert data == theirs.data
    assert ([None], [None], {}) == (ours.lost, theirs.lost, world.streams.ends)


@pytest.mark.parametrize("machine", ["a", "b"])
def test_connections_share_the_bandwidth_of_a_machine_and_a_short_queue(machine: str) -> None:
    world, one, first = connected()
    (other, second), (small, third) = world.connected(), world.connected()
    world.paths.limit(machine, 1_000_000)
    one.end.write(bytes(2 * MIB))
    world.wait(0.5)
    other.end.write(bytes(2 * MIB))
    world.wait(1.85)
    small.end.write(b"ping")
    world.wait(0.15)

    assert pytest.approx([1_500_000, 1_000_000], rel=0.1) == [len(first.data), len(second.data)]
    assert b"ping" == third.data


def test_bytes_vanish_into_the_kernel_long_before_they_arrive() -> None:
    world, ours, theirs = connected()
    world.paths.limit("b", 100_000)
    ours.end.write(bytes(MIB + 200_000))
    world.wait(3)
    assert (True, 200_000) == (ours.is_full, ours.end.get_write_buffer_size())
    world.wait(1)

    assert (False, 0) == (ours.is_full, ours.end.get_write_buffer_size())
    assert pytest.approx(400_000, rel=0.05) == len(theirs.data)


@pytest.mark.parametrize(("drop_ppm", "low", "high"), [(0, 3 * MIB, 4 * MIB), (10_000, MIB // 2, 2 * MIB)])
def test_loss_lowers_the_rate_between_regions(drop_ppm: int, low: int, high: int) -> None:
    world, ours, theirs = connected(Rule(40 * MILLISECOND, drop_ppm=drop_ppm))
    ours.end.write(bytes(4 * MIB))
    world.wait(4)

    assert low <= len(theirs.data) <= high


def test_after_an_outage_an_old_connection_and_an_old_attempt_wait_for_their_backoff_but_a_new_one_works() -> None:
    world, ours, theirs = connected()
    world.streams.network.cut(BOTH)
    ours.end.write(b"old")
    attempt = world.dial()
    world.wait(8)
    world.streams.network.heal()
    ours.end.write(b" and new")
    fresh = world.dial()
    world.wait(4)
    assert (b"", False, True) == (theirs.data, attempt.done(), fresh.done())
    world.wait(4)

    assert (b"old and new", True) == (theirs.data, attempt.done())


@pytest.mark.parametrize(
    ("options", "data", "lost_s"),
    [
        ({"TCP_KEEPIDLE": 20, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}, b"", 26),
        ({"TCP_KEEPIDLE": 20, "TCP_KEEPINTVL": 2, "TCP_USER_TIMEOUT": 5_000}, b"", 22),
        ({"TCP_USER_TIMEOUT": 5_000}, b"data", 15),
        ({"TCP_KEEPIDLE": 20}, b"data", 934),
        ({}, b"", 7_875),
    ],
)
def test_a_forgotten_connection_is_silent_until_the_socket_options_end_it(options: dict[str, int], data: bytes, lost_s: int) -> None:
    world, ours, theirs = connected()  # The connection has been idle for 10 s.
    keep_alive(ours, **options)
    world.paths.forget("a")
    ours.end.write(data)
    fresh = world.dial()
    world.wait(lost_s - 10.5)
    assert ([], True) == (ours.lost, fresh.done())
    world.wait(11)

    assert ([TimeoutError], [], b"") == ([type(error) for error in ours.lost], theirs.lost, theirs.data)


@pytest.mark.parametrize(("idle_s", "expected"), [(20, b"hello"), (40, b"")])
def test_only_frequent_keepalives_keep_an_idle_connection_in_a_firewall(idle_s: int, expected: bytes) -> None:
    world, ours, theirs = connected()
    world.paths.forget_idle("a", 35 * SECOND)
    keep_alive(ours, TCP_KEEPIDLE=idle_s, TCP_KEEPINTVL=5)
    world.wait(100)
    theirs.end.write(b"hello")
    world.wait(1)

    assert expected == ours.data


def test_a_black_hole_passes_small_packets_until_a_large_one_blocks_the_connection() -> None:
    world, ours, theirs = connected()
    world.paths.black_hole(BOTH, 1_000)
    for data in (b"small", bytes(5_000), b"behind"):
        ours.end.write(data)
        world.wait(1)
    theirs.end.write(b"back")
    world.wait(10)
    assert (b"small", b"back") == (theirs.data, ours.data)
    world.paths.heal()
    world.wait(30)

    assert b"small" + bytes(5_000) + b"behind" == theirs.data
