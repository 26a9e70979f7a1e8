"""The clock module, which is the only code that reads time, and its injected faults."""

from quorate.clock import BootClock, ManualClock, SkewedClock
from tests.support.clocks import VirtualClock


def test_the_real_clock_never_goes_back() -> None:
    clock = BootClock()
    times = [clock.now_ms() for _ in range(100)]

    assert sorted(times) == times
    assert times[0] > 0


def test_a_manual_clock_fires_its_timers_in_order_and_each_at_its_own_time() -> None:
    clock, fired = ManualClock(), []
    for delay_ms in (1_500, 200, 2_001):
        clock.call_later(delay_ms, lambda: fired.append(clock.now_ms()))
    clock.call_later(100, lambda: fired.append("cancelled")).cancel()
    clock.advance(2)

    assert ([200, 1_500], 2_000) == (fired, clock.now_ms())


def test_a_clock_without_faults_equals_its_base_clock() -> None:
    manual = VirtualClock(5_000)
    clock = SkewedClock(manual)
    manual.pass_ms(250)

    assert 5_250 == clock.now_ms()


def test_a_clock_jumps_both_ways_from_the_true_time() -> None:
    manual = VirtualClock(5_000)
    clock = SkewedClock(manual)
    clock.skew(offset_ms=1_000)
    manual.pass_ms(10)

    assert 6_010 == clock.now_ms()

    clock.skew(offset_ms=-3_000)

    assert 2_010 == clock.now_ms()


def test_a_clock_drifts_from_now_on() -> None:
    manual = VirtualClock()
    clock = SkewedClock(manual)
    manual.pass_ms(1_000)
    clock.skew(offset_ms=7, drift_ppm=100_000)
    manual.pass_ms(1_000)

    assert 2_107 == clock.now_ms()

    clock.skew(drift_ppm=-500_000)
    manual.pass_ms(1_000)

    assert 2_500 == clock.now_ms()

    clock.skew()

    assert 3_000 == clock.now_ms()


def test_a_clock_reports_its_exact_offset_although_time_passes_between_readings() -> None:
    class AdvancingClock(VirtualClock):
        def now_ms(self) -> int:
            self.pass_ms(1)
            return super().now_ms()

    clock = SkewedClock(AdvancingClock())

    assert [0, 0, 0] == [clock.offset_ms for _ in range(3)]


def test_faulty_clocks_can_be_stacked() -> None:
    manual = VirtualClock()
    twice = SkewedClock(SkewedClock(manual))
    twice.skew(offset_ms=5)
    manual.pass_ms(1)

    assert 6 == twice.now_ms()
