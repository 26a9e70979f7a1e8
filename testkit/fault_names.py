"""The fault names that chaos runs, the fault proxy and both simulators share. This module does no I/O, so the simulators can import it.

Each name is also a subcommand of `quorate chaos`. If a simulator has several variants of a fault, extra words identify the variant, for
example "kill all".
"""

VERBS = (
    *("partition", "isolate", "minority", "one-way", "bridge", "ring", "flapping", "swizzle"),
    *("cut", "delay", "jitter", "drop", "duplicate", "reorder", "corrupt", "bandwidth"),
    *("refuse", "black-hole", "reset", "half-open", "tear", "slicer", "slow-close", "limit-data"),
    *("kill", "stop", "restart", "pause", "clock"),
    *("slow-disk", "stall-disk", "full-disk", "fail-disk", "lying-disk"),
    *("flip-bit", "shorten-log", "roll-back-disk", "clone", "wipe-disk", "damage-snapshot"),
    *("remove", "learner", "transfer", "promote-by-hand"),
    "corrupt-state",
)
"""The faults of `quorate chaos`."""

# A seed selects weights and faults by their position in these lists, so reordering them changes the run of every seed.
_PARTITIONS = ("isolate", "isolate leader", "partition", "one-way", "bridge", "ring", "minority", "flapping", "swizzle")
ENGINE_FAULTS = (
    *("kill", "kill soon", "kill at step", "kill repeatedly", "kill all", "pause"),
    *_PARTITIONS,
    *("mix", "delay", "bandwidth", "corrupt", "drop first", "reset", "heal"),
    *("slow-disk", "stall-disk", "fail-disk", "full-disk", "flip-bit", "wipe-disk"),
    *("clock drift", "clock", "transfer", "learner", "promote", "remove"),
)
"""The faults that the engine simulator injects. `mix` combines jitter, loss, duplication and reordering. `promote` promotes a learner to a
voter.
"""
NODE_FAULTS = (
    *("kill", "kill soon", "kill all", "pause"),
    *_PARTITIONS,
    *("mix", "delay", "bandwidth", "reset", "heal", "slow-disk", "fail-disk", "clock drift", "transfer", "snapshot"),
    *("shorten-log", "roll-back-disk", "clone", "stall-disk", "damage-snapshot", "corrupt-state", "stop"),
)
"""The faults that the whole-node simulator injects. The `snapshot` fault makes a node compact its log, so that lagging nodes have to catch
up from a snapshot.
"""
NETWORK_FAULTS = ("thin links", "regions", "cut client", "idle firewall", "forget connections", "blackout", "wrong mtu")
"""The faults that the whole-node simulator adds with its packet-level network model."""

_RECORDED_AS = {
    "crash": "kill",
    "crash-within": "kill soon",
    "crash-at": "kill at step",
    "crash-loop": "kill repeatedly",
    "crash-all": "kill all",
    "isolate-leader": "isolate leader",
    "halves": "partition",
    "flaky-link": "mix",
    "slow-link": "delay",
    "thin-link": "bandwidth",
    "corrupt-link": "corrupt",
    "drop-first": "drop first",
    "drift": "clock drift",
    "jump": "clock",
    "add-learner": "learner",
}
ALIASES = {
    **_RECORDED_AS,
    "latency": "delay",
    "blackhole": "black-hole",
    "failing-disk": "fail-disk",
    "bit-flip": "flip-bit",
    "lose": "kill --lose-unsynced",
    "tear": "kill --torn-tail",  # only in scenarios of the engine simulator, where `tear` cannot mean a truncated frame
}
"""Maps each accepted alias to its canonical name. Any name may also be written with `_` in place of `-`."""

_SPELLINGS = {name: name.replace("-", "_") for name in VERBS} | {name: alias.replace("-", "_") for alias, name in _RECORDED_AS.items()}


def resolve(word: str) -> str:
    """Returns the canonical name for an alias. Any other word is returned with `_` replaced by `-`."""
    word = word.replace("_", "-")
    return ALIASES.get(word, word)


def recorded(name: str) -> str:
    """Returns the stable spelling of a simulated fault for JSON output and trace hashes. Other names are returned unchanged."""
    return _SPELLINGS.get(name, name)
