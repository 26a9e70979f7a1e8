"""Another process maps keys to the same nodes."""

import subprocess
import sys

from quorate import HashRing, Maglev, Rendezvous


def test_another_process_places_keys_in_the_same_way():
    names = ["a", "b", "c"]
    code = f"from quorate import Maglev, Rendezvous, HashRing; print([kind({names}).node('x') for kind in (HashRing, Rendezvous, Maglev)])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)

    assert str([kind(names).node("x") for kind in (HashRing, Rendezvous, Maglev)]) == done.stdout.strip()
