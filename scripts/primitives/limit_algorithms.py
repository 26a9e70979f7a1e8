"""Shows which requests each rate limit algorithm admits from the same traffic. The script runs in virtual time."""

from collections import Counter

from limits_picture import COUNT, END_MS, REQUESTS_MS, allowed_times, worst_second

from quorate.testkit.demo import argument_parser, table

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
    print(f"The limit is {COUNT} requests per second.\n")
    table(
        ("ALGORITHM", f"REQUESTS ADMITTED IN EACH {SLOT_MS} MS", "TOTAL", "BUSIEST SECOND"),
        row("no limit", REQUESTS_MS),
        *(row(name, allowed_times(settings)) for name, settings in LIMITERS.items()),
    )
