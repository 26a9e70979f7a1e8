"""Shows which requests each rate limit algorithm admits from the same traffic. The script runs in virtual time."""

from collections import Counter

from limits_picture import COUNT, END_MS, REQUESTS_MS, allowed_times, worst_second

from quorate.testkit.demo import Finding, argument_parser, conclude, table

SLOT_MS = 100
LIMITERS: dict[str, dict[str, object]] = {
    **{name: {"algorithm": name} for name in ("fixed-window", "sliding-counter", "sliding-log", "token-bucket")},
    "leaky-bucket, burst=1": {"algorithm": "leaky-bucket", "burst": 1},
}


def row(name: str, times_ms: list[int]) -> tuple[str, ...]:
    counts = Counter(time_ms // SLOT_MS for time_ms in times_ms)
    peak, _ = worst_second(times_ms)
    return name, "".join(str(counts[slot] or ".") for slot in range(END_MS // SLOT_MS)), str(len(times_ms)), str(peak)


if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    print(f"The limit is {COUNT} requests per second. Each digit counts the requests of {SLOT_MS} ms, and a dot means none.\n")
    admitted = {name: allowed_times(settings) for name, settings in LIMITERS.items()}
    table(
        ("ALGORITHM", f"REQUESTS ADMITTED IN EACH {SLOT_MS} MS", "TOTAL", "BUSIEST SECOND"),
        row("no limit", REQUESTS_MS),
        *(row(name, times_ms) for name, times_ms in admitted.items()),
    )
    peaks = {name: worst_second(times_ms)[0] for name, times_ms in admitted.items()}
    leaky_peak = max(Counter(time_ms // SLOT_MS for time_ms in admitted["leaky-bucket, burst=1"]).values())
    conclude(
        *(
            Finding(lesson, f"{peaks[name]} requests in its busiest second", holds)
            for name, lesson, holds in (
                ("fixed-window", "A fixed window admits twice the limit around a boundary.", peaks["fixed-window"] == 2 * COUNT),
                ("token-bucket", "A token bucket admits a saved-up burst on top of the rate.", peaks["token-bucket"] > COUNT),
                ("sliding-log", "A sliding log never exceeds the limit.", peaks["sliding-log"] <= COUNT),
            )
        ),
        Finding("A leaky bucket spaces the requests evenly.", f"at most {leaky_peak} in any {SLOT_MS} ms", leaky_peak == 1),
    )
