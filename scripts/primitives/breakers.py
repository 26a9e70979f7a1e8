"""Shows the states of a circuit breaker while a service fails and recovers. The script runs in virtual time."""

import logging
from itertools import groupby

from breakers_picture import DOWN_S, STEP_S, run

from quorate.testkit.demo import argument_parser, table

if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    logging.disable()
    print(f"A service is called every {STEP_S:g} s, and is down from {DOWN_S[0]:g} s to {DOWN_S[1]:g} s. Rejected calls never reach it.\n")
    rows = [("FROM", "CALLS", "BREAKER AFTERWARDS")]
    for (result, state), calls in groupby(run(), lambda call: call[1:]):
        times_s = [at_s for at_s, _, _ in calls]
        rows.append((f"{times_s[0]:.1f} s", f"{len(times_s)} {result}", state))
    table(*rows)
