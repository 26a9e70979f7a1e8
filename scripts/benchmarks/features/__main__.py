"""`python -m benchmarks.features GROUP SERVERS ROUNDS PREFIX...` measures one group's cases, and prints each result as a line of JSON."""

import json
import os
import sys
import traceback
from importlib import import_module

from benchmarks.features.cases import Servers, milliseconds
from benchmarks.rounds import turns
from benchmarks.workloads import FEATURE_GROUPS


def main(group: str, servers: str, rounds: str, *prefixes: str) -> None:
    cases = getattr(import_module(f"benchmarks.features.{FEATURE_GROUPS[group][0]}"), group)
    for case in cases(Servers(**json.loads(servers))):
        if (name := f"{group}/{case.name}").startswith(prefixes):
            sides = {"quorate": case.ours, case.peer: case.theirs}
            for round_, _, system in turns(int(rounds), [name], sides, warm_up=1):
                value = milliseconds(sides[system]) / case.count
                if round_ >= 0:
                    print(json.dumps({"system": system, "op": name, "round": round_, "ms": value}), flush=True)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)  # The threads of the other libraries would keep the process alive.
