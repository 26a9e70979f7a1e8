"""Draws docs/images/breakers.svg, which shows how a circuit breaker handles a temporary outage. The data comes from a run in virtual time.

python scripts/primitives/breakers_picture.py
"""

import logging
from pathlib import Path

from pictures import picture

from quorate import BreakerOpen, CircuitBreaker, ManualClock
from quorate.testkit.reports.svg import axis, box, text

PAGE = Path(__file__).parents[2] / "docs/images/breakers.svg"
STEP_S = 0.5
END_S = 70.0
DOWN_S = (12.0, 48.0)
LEFT, WIDTH, RIGHT = 130, 760, 20
ROWS = {"service": 30, "calls": 66, "breaker": 116}
"""The distance of each row from the top of the picture."""
RESULTS = {"succeeded": "s0", "failed": "s1", "rejected": "quiet"}
STATES = {"closed": "s0", "open": "quiet", "half-open": "s2"}


def run() -> list[tuple[float, str, str]]:
    """Returns the time, the outcome and the resulting breaker state of each call."""
    clock = ManualClock()
    breaker = CircuitBreaker("billing", window=20, minimum=10, trials=3, open_for=lambda time: 5 * 2 ** (time - 1), clock=clock)
    found = []
    for number in range(round(END_S / STEP_S)):
        at, ended = number * STEP_S, "succeeded"
        try:
            with breaker:
                if DOWN_S[0] <= at < DOWN_S[1]:
                    raise ConnectionError
        except BreakerOpen:
            ended = "rejected"
        except ConnectionError:
            ended = "failed"
        found.append((at, ended, breaker.state))
        clock.advance(STEP_S)
    return found


def draw() -> str:
    def x(seconds: float) -> float:
        return LEFT + WIDTH * seconds / END_S

    calls = run()
    drawn = [text(LEFT - 12, top + 15, name, "", "end") for name, top in ROWS.items()]
    drawn.append(axis(150, [(x(at), f"{at} s") for at in range(0, int(END_S) + 1, 10)], LEFT, LEFT + WIDTH, 24))
    for begin, end, class_, words in ((0, DOWN_S[0], "s0", "up"), (*DOWN_S, "s1", "down"), (DOWN_S[1], END_S, "s0", "up")):
        drawn += [
            box(x(begin), ROWS["service"], x(end) - x(begin), 6, class_, 0),
            text(x(begin), ROWS["service"] + 20, words, "tick"),
        ]
    for at, ended, _ in calls:
        height = {"succeeded": 14, "failed": 26, "rejected": 6}[ended]
        drawn.append(box(x(at), ROWS["calls"] + 28 - height, 3, height, RESULTS[ended], 0))
    begin = 0
    for number in range(1, len(calls) + 1):
        if number == len(calls) or calls[number][2] != calls[begin][2]:
            state, at = calls[begin][2], x(calls[begin][0])
            drawn.append(box(at, ROWS["breaker"], x(number * STEP_S) - at, 6, STATES[state], 0))
            if state != "half-open":  # The half-open state is too brief to fit a label.
                drawn.append(text(at, ROWS["breaker"] + 20, state, "tick"))
            begin = number
    for number, (words, class_) in enumerate(RESULTS.items()):
        at = LEFT + 125 * number
        count = sum(ended == words for _, ended, _ in calls)
        drawn += [box(at, 184, 11, 11, class_, 0), text(at + 17, 194, f"{count} {words}")]
    at = LEFT + 125 * len(RESULTS)
    drawn += [box(at, 184, 11, 11, STATES["half-open"], 0), text(at + 17, 194, "half-open: up to 3 trial calls")]
    return picture(LEFT + WIDTH + RIGHT, 208, "How a circuit breaker handles a service that fails for 36 seconds", *drawn)


if __name__ == "__main__":
    logging.disable()
    PAGE.write_text(draw(), "utf-8")
