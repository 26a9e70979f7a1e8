"""Shows the states of a circuit breaker while a service fails and recovers. The script runs in virtual time."""

import logging
from itertools import groupby

from breakers_picture import DOWN_S, STEP_S, run

from quorate.testkit.demo import Finding, argument_parser, conclude, table

if __name__ == "__main__":
    argument_parser(__doc__).parse_args()
    logging.disable()
    print(f"A service is called every {STEP_S:g} s, and is down from {DOWN_S[0]:g} s to {DOWN_S[1]:g} s. Rejected calls never reach it.\n")
    rows = [("FROM", "CALLS", "BREAKER AFTERWARDS")]
    history = list(run())
    for (result, state), calls in groupby(history, lambda call: call[1:]):
        times_s = [at_s for at_s, _, _ in calls]
        rows.append((f"{times_s[0]:.1f} s", f"{len(times_s)} {result}", state))
    table(*rows)
    outage = [result for at_s, result, _ in history if DOWN_S[0] <= at_s < DOWN_S[1]]
    late_count = sum(result == "rejected" for at_s, result, _ in history if at_s >= DOWN_S[1])
    *_, last_state = history[-1]
    conclude(
        Finding(
            "An open breaker spares a failing service most calls, and lets only a few trial calls through.",
            f"it rejected {outage.count('rejected')} of the {len(outage)} calls during the outage",
            outage.count("rejected") > len(outage) / 2,
        ),
        Finding(
            "It closes by itself, but notices the recovery only at its next trial.",
            f"it rejected {late_count} calls after the recovery, and is now {last_state}",
            late_count > 0 and last_state == "closed",
        ),
    )
