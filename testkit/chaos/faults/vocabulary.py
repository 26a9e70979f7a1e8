"""Parses the fault syntax that is used after `quorate chaos` and in scenario files.

    partition n1,n2 / n3        isolate leader         jitter 50ms±30ms --link "n1>n2" --dist pareto
    drop 10%                    reorder 10% 20ms       delay 5ms + drop 1%        (several at once, joined by +)
    kill leader                 pause n2               clock n3 +5s               slow-disk n2 20ms

Nodes are comma-separated names or selectors: `leader`, `follower` (all nodes except the leader), `one-follower`, `random`, `minority`,
`majority`, `*` or `all`. Selectors are resolved when the fault begins, based on the seed and the current leader. A link is written `n1>n2`,
or `n1:n2`, which needs no quotes in a shell. `*` means all links. The verbs and their aliases are listed in testkit/fault_names.py.

Invalid input raises NotAFault with the name of the field and the accepted values.
"""

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from quorate.inputs.values import folded
from quorate.testkit import fault_names
from quorate.testkit.chaos.faults import kinds as faults, units
from quorate.testkit.chaos.faults.arguments import Arguments
from quorate.testkit.chaos.faults.kinds import FORGED, Fault, Mix, Names, NodeFault, NotAFault, PerLinkFault, format_share
from quorate.units import format_duration

NODE_SELECTORS = ("leader", "follower", "one-follower", "random", "minority", "majority", "*")
"""The keywords that select nodes by role or at random. `all` is parsed as `*`."""
CLIENT = "client"
"""The name that represents all clients as one end of a link."""
DISTRIBUTIONS = ("uniform", "normal", "exponential", "pareto")


@dataclass(frozen=True, slots=True)
class Verb:
    """The syntax of one fault."""

    usage: str
    parse: Callable[[Arguments], Fault]
    example: str


def _partition(given: Arguments) -> Fault:
    groups = tuple(given.names("groups", group) for group in given.text().replace("|", "/").split("/"))
    if len(groups) < 2:
        raise NotAFault("partition: expected at least two groups of nodes separated by /, for example `partition n1,n2 / n3`")
    names = [name for group in groups for name in group]
    if repeated := next((name for name in names if names.count(name) > 1), ""):
        raise NotAFault(f"partition: {repeated} appears more than once; each node can be in only one group")
    return faults.Partition(groups)


def _one_way(given: Arguments) -> Fault:
    ends = given.text().replace(">", "/").split("/")
    if len(ends) != 2:
        raise NotAFault("one-way: expected FROM / TO; for example, `one-way n1 / n2,n3` drops all traffic from n1 to n2 and n3")
    return faults.OneWay(given.names("from", ends[0]), given.names("to", ends[1]))


def _jitter(given: Arguments) -> Fault:
    delay_ms, jitter_ms = given.value("jitter", units.delay_and_jitter_ms)
    distribution = given.option("dist", units.one_of(*DISTRIBUTIONS), "uniform")
    if distribution == "uniform" and jitter_ms > delay_ms:
        raise NotAFault(
            "jitter: with the uniform distribution, the jitter must not exceed the delay; use a larger delay or a different --dist"
        )
    return faults.Jitter(delay_ms, jitter_ms, distribution, links=given.links())


def _drop(given: Arguments) -> Fault:
    share = given.value("share", units.positive_share)
    return faults.Drop(share, given.options("only"), given.option("first", units.count, 0), links=given.links())


def _reorder(given: Arguments) -> Fault:
    share = given.value("share", units.positive_share, REORDER)
    return faults.Reorder(share, given.value("delay", units.positive_duration_ms, REORDER_MS), links=given.links())


def _corrupt(given: Arguments) -> Fault:
    part = given.option("part", units.one_of("payload", "header", FORGED), "payload")
    return faults.Corrupt(given.value("share", units.positive_share, CORRUPT), part, links=given.links())


def _slicer(given: Arguments) -> Fault:
    size = given.value("size", units.size_bytes)
    return faults.Slicer(size, given.value("pause", units.duration_ms, 0.0), links=given.links())


def _kill(given: Arguments) -> Fault:
    lose, torn = given.flag("lose-unsynced"), given.flag("torn-tail")
    if lose and torn:
        raise NotAFault(
            "kill: give either --lose-unsynced (discards all unsynced data) or --torn-tail (discards only the last part), not both"
        )
    return faults.Kill(given.nodes(), lose, torn)


def _clock(given: Arguments) -> Fault:
    nodes = given.nodes()
    if given.keyword("drift"):
        return faults.Clock(nodes, drift_ppm=given.value("drift", units.drift_ppm))
    offset_ms = given.value("offset", units.offset_ms)
    return faults.Clock(nodes, offset_ms, given.value("drift", units.drift_ppm) if given.keyword("drift") else 0)


def _on_links(fault: Callable[..., PerLinkFault]) -> Callable[[Arguments], Fault]:
    """Returns the parser for a fault whose only arguments are links."""
    return lambda given: fault(links=given.links())


def _for_ms(fault: Callable[..., Fault], field: str = "delay") -> Callable[[Arguments], Fault]:
    """Returns the parser for a fault whose arguments are a duration and a list of links."""
    return lambda given: fault(given.value(field, units.positive_duration_ms), links=given.links())


def _on_nodes(fault: Callable[[Names], NodeFault]) -> Callable[[Arguments], Fault]:
    """Returns the parser for a fault whose only arguments are nodes."""
    return lambda given: fault(given.nodes())


LINK, NODES = "[--link A>B]...", "NODE,..."
DUPLICATE, REORDER, REORDER_MS, CORRUPT = 0.1, 0.1, 20.0, 0.01
"""The default arguments of the faults `duplicate`, `reorder` and `corrupt`. With these values, each fault has a visible effect within a
second under any load, but every replication engine still makes progress.
"""

VERBS: dict[str, Verb] = {
    "partition": Verb("NODE,... / NODE,... [/ ...]", _partition, "partition n1,n2 / n3"),
    "isolate": Verb("NODE", lambda given: faults.Isolate(given.node()), "isolate leader"),
    "minority": Verb("[NODE]", lambda given: faults.Minority(given.node("")), "minority leader"),
    "one-way": Verb("NODE,... / NODE,...", _one_way, "one-way leader / follower"),
    "bridge": Verb("[NODE,...]", lambda given: faults.Bridge(given.nodes(())), "bridge n1,n2,n3"),
    "ring": Verb("[NODE,...]", lambda given: faults.Ring(given.nodes(())), "ring"),
    "flapping": Verb(f"DURATION {LINK}", _for_ms(faults.Flapping, "period"), "flapping 300ms --link leader>*"),
    "swizzle": Verb(f"DURATION {LINK}", _for_ms(faults.Swizzle, "step"), "swizzle 200ms"),
    "cut": Verb(LINK, _on_links(faults.Cut), "cut --link n1>n2"),
    "delay": Verb(f"DURATION {LINK}", _for_ms(faults.Delay), "delay 50ms"),
    "jitter": Verb(f"DELAY±JITTER [--dist {'|'.join(DISTRIBUTIONS)}] {LINK}", _jitter, "jitter 50ms±30ms"),
    "drop": Verb(f"SHARE [--only TYPE]... [--first N] {LINK}", _drop, "drop 10%"),
    "duplicate": Verb(
        f"[SHARE={format_share(DUPLICATE)}] {LINK}",
        lambda given: faults.Duplicate(given.value("share", units.positive_share, DUPLICATE), links=given.links()),
        "duplicate 5%",
    ),
    "reorder": Verb(
        f"[SHARE={format_share(REORDER)}] [DURATION={format_duration(REORDER_MS, 'parseable')}] {LINK}", _reorder, "reorder 10% 20ms"
    ),
    "corrupt": Verb(f"[SHARE={format_share(CORRUPT)}] [--part payload|header|{FORGED}] {LINK}", _corrupt, "corrupt 1%"),
    "bandwidth": Verb(
        f"RATE {LINK}",
        lambda given: faults.Bandwidth(given.value("bandwidth", units.bytes_per_s), links=given.links()),
        "bandwidth 1MB/s",
    ),
    "refuse": Verb(LINK, _on_links(faults.Refuse), "refuse --link n1>n2"),
    "black-hole": Verb(LINK, _on_links(faults.BlackHole), "black-hole --link n1>n2"),
    "reset": Verb(
        f"[--after DURATION] {LINK}",
        lambda given: faults.Reset(given.option("after", units.duration_ms, 0.0), links=given.links()),
        "reset --after 500ms --link leader>*",
    ),
    "half-open": Verb(LINK, _on_links(faults.HalfOpen), "half-open --link n1>n2"),
    "tear": Verb(f"SHARE {LINK}", lambda given: faults.Tear(given.value("share", units.positive_share), links=given.links()), "tear 1%"),
    "slicer": Verb(f"SIZE [DURATION] {LINK}", _slicer, "slicer 64B 1ms --link n1>n2"),
    "slow-close": Verb(f"DURATION {LINK}", _for_ms(faults.SlowClose), "slow-close 5s"),
    "limit-data": Verb(
        f"SIZE {LINK}", lambda given: faults.LimitData(given.value("size", units.size_bytes), links=given.links()), "limit-data 100kB"
    ),
    "kill": Verb(f"{NODES} [--lose-unsynced | --torn-tail]", _kill, "kill leader"),
    "stop": Verb(NODES, _on_nodes(faults.Stop), "stop n2"),
    "restart": Verb(NODES, _on_nodes(faults.Restart), "restart n2"),
    "pause": Verb(NODES, _on_nodes(faults.Pause), "pause n2"),
    "clock": Verb(f"{NODES} OFFSET | {NODES} drift DRIFT", _clock, "clock n3 +5s"),
    "slow-disk": Verb(
        f"{NODES} DURATION",
        lambda given: faults.SlowDisk(given.nodes(), given.value("delay", units.positive_duration_ms)),
        "slow-disk n2 20ms",
    ),
    "stall-disk": Verb(NODES, _on_nodes(faults.StallDisk), "stall-disk n2"),
    "full-disk": Verb(NODES, _on_nodes(faults.FullDisk), "full-disk n2"),
    "fail-disk": Verb(NODES, _on_nodes(faults.FailDisk), "fail-disk n2"),
    "lying-disk": Verb(NODES, _on_nodes(faults.LyingDisk), "lying-disk all"),
    "flip-bit": Verb(NODES, _on_nodes(faults.FlipBit), "flip-bit n2"),
    "shorten-log": Verb(NODES, _on_nodes(faults.ShortenLog), "shorten-log n2"),
    "roll-back-disk": Verb(NODES, _on_nodes(faults.RollBackDisk), "roll-back-disk n2"),
    "clone": Verb(NODES, _on_nodes(faults.Clone), "clone n2"),
    "wipe-disk": Verb(NODES, _on_nodes(faults.WipeDisk), "wipe-disk n2"),
    "damage-snapshot": Verb(NODES, _on_nodes(faults.DamageSnapshot), "damage-snapshot leader"),
    "remove": Verb(NODES, _on_nodes(faults.Remove), "remove n3"),
    "learner": Verb(NODES, _on_nodes(faults.Learner), "learner n3"),
    "transfer": Verb("[NODE]", lambda given: faults.Transfer(given.nodes(())), "transfer n2"),
    "promote-by-hand": Verb("NODE", lambda given: faults.ForcePromotion((given.node(),)), "promote-by-hand n2"),
    "corrupt-state": Verb("NODE", lambda given: faults.CorruptState((given.node(),)), "corrupt-state n2"),
}
assert tuple(VERBS) == fault_names.VERBS
SYNONYMS = {alias: name for alias, name in fault_names.ALIASES.items() if name in VERBS}
"""Maps alternative fault names to their standard names. It does not include aliases that stand for a fault together with its arguments."""

TEXT_LENGTH_MAX = 10_000
"""The maximum length of a fault's text, which is far more than any fault needs. The limit exists because `shlex` takes quadratic time in
the length of a word.
"""


def parse(text: str | Sequence[str]) -> Fault:
    """Parses a fault written in the syntax of `quorate chaos`.

    Args:
        text: A string such as `"isolate leader"` or `"delay 5ms + drop 1%"`, or the same command as a sequence of words.

    Returns:
        The fault, which can be passed to `FaultInjector.begin`. `str(fault)` parses back to an equal fault.

    Raises:
        BadRequest: The text is not a valid fault. The message names the invalid field and the accepted values.
    """
    if isinstance(text, str) and len(text) > TEXT_LENGTH_MAX:
        raise NotAFault(f"a fault must have at most {TEXT_LENGTH_MAX:,} characters, got {len(text):,}")
    try:
        words = shlex.split(text) if isinstance(text, str) else list(text)
    except ValueError as error:
        raise NotAFault(f"cannot parse the fault {text!r}: {error}") from None
    parts: list[list[str]] = [[]]
    for word in words:
        if word == "+":
            parts.append([])
        else:
            parts[-1].append(word)
    found = [_parse_one(part) for part in parts]
    return found[0] if len(found) == 1 else Mix.of(found)


def _parse_one(words: list[str]) -> Fault:
    if not words:
        raise NotAFault(f"the fault name is missing; the available faults are {', '.join(VERBS)}")
    name = folded(words[0])
    name = SYNONYMS.get(name, name)
    if name not in VERBS:
        raise NotAFault(f"unknown fault {words[0]!r}; the available faults are {', '.join(VERBS)}")
    verb = VERBS[name]
    arguments = Arguments(name, verb.usage, verb.example, words[1:])
    fault = verb.parse(arguments)
    arguments.check_all_used()
    return fault


def usage(verb: str) -> str:
    return f"{verb} {VERBS[verb].usage}"


def nodes_in(fault: Fault) -> Names:
    """Returns all node names and selectors in a fault."""
    match fault:
        case faults.Partition(groups=groups):
            return tuple(name for group in groups for name in group)
        case faults.Isolate(node=node) | faults.Minority(node=node):
            return (node,) if node else ()
        case faults.OneWay(sources=sources, destinations=destinations):
            return sources + destinations
        case faults.Bridge(nodes=nodes) | faults.Ring(nodes=nodes) | NodeFault(nodes=nodes):
            return nodes
        case PerLinkFault(links=links) | Mix(links=links) | faults.Flapping(links=links) | faults.Swizzle(links=links):
            return tuple(name for link in links if link != "*" for end in link.split(">") for name in end.split(","))
    raise AssertionError(fault)


def check_nodes(fault: Fault, names: Sequence[str]) -> None:
    """Raises NotAFault if the fault refers to a node that is not in `names`."""
    takes_links = isinstance(fault, PerLinkFault | Mix | faults.Flapping | faults.Swizzle)
    for name in nodes_in(fault):
        if name not in names and name not in NODE_SELECTORS and not (name == CLIENT and takes_links):
            raise NotAFault(
                f"{fault.verb}: unknown node {name!r}; the nodes are {', '.join(names)}, and the selectors are {', '.join(NODE_SELECTORS)}"
            )
